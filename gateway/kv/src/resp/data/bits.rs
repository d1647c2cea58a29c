//! Strings as arrays of bits, the highest bit of each byte first.

use bytes::Bytes;

use super::strings::byte_range;
use crate::resp::command::Command;
use crate::resp::error::syntax;
use crate::resp::number::{at_least, number};
use crate::resp::options::keyword;
use crate::resp::snapshot::Snapshot;
use crate::resp::{Outcome, Reply};

pub(in crate::resp) fn run(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    match (command.name, command.arguments()) {
        ("getbit" | "setbit", [key, offset, new @ ..]) => {
            let invalid = "bit offset is not an integer or out of range";
            let offset =
                Some(at_least(0, offset, invalid)?).filter(|it| u32::try_from(*it).is_ok());
            let offset = offset.ok_or_else(|| Reply::error(invalid))?;
            let mask = 0x80_u8 >> (offset % 8);
            let new = match new.first().map(|arg| &**arg) {
                None => None,
                Some(b"0") => Some(0),
                Some(b"1") => Some(mask),
                Some(_) => return Err(Reply::error("bit is not an integer or out of range")),
            };
            let old = snapshot.bytes(key)?.get(offset / 8).copied().unwrap_or(0);
            if let Some(new) = new {
                snapshot.overwrite(key, offset / 8, &[old & !mask | new])?;
            }
            Ok(Reply::flag(old & mask != 0))
        }
        ("bitcount", [key, options @ ..]) => count(&snapshot.bytes(key)?, options),
        _ => Err(syntax()),
    }
}

fn count(bytes: &Bytes, options: &[Bytes]) -> Outcome {
    let (start, end, unit) = match options {
        [] => (0, -1, "byte".to_owned()),
        [start] => (number(start)?, -1, "byte".to_owned()),
        [start, end] => (number(start)?, number(end)?, "byte".to_owned()),
        [start, end, unit] => (number(start)?, number(end)?, keyword(unit)),
        _ => return Err(syntax()),
    };
    let unit_bits = match unit.as_str() {
        "byte" => 8,
        "bit" => 1,
        _ => return Err(syntax()),
    };
    let range = byte_range(start, end, bytes.len() * 8 / unit_bits);
    let ones_before = |bit: usize| {
        let whole: u32 = bytes.iter().take(bit / 8).map(|it| it.count_ones()).sum();
        whole
            + bytes
                .get(bit / 8)
                .map_or(0, |it| (it & !(u8::MAX >> (bit % 8))).count_ones())
    };
    let ones = ones_before(range.end * unit_bits) - ones_before(range.start * unit_bits);
    Ok(Reply::Integer(i64::from(ones)))
}
