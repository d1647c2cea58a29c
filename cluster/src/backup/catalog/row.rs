//! A row of the catalog and its encoding, which lasts only as long as one backup.

use bytes::{Buf as _, BufMut as _};
use ultrakv_base::to_u64;
use ultrakv_wire::{DomainTag, NodeId};

use crate::backup::archive::PinKind;
use crate::backup::peer::ListedBlock;

pub(super) const ROW_BYTES: usize = 158;

/// The number of a row.
pub(super) type Link = Option<usize>;

pub(super) fn encode_link(link: Link) -> [u8; 8] {
    link.map_or(0, |number| to_u64(number) + 1).to_le_bytes()
}

pub(super) fn decode_link(bytes: [u8; 8]) -> Link {
    usize::try_from(u64::from_le_bytes(bytes))
        .ok()?
        .checked_sub(1)
}

/// One copy of a block.
pub(super) struct Row {
    pub(super) node: NodeId,
    pub(super) block: ListedBlock,
    /// False for a duplicate, and once the row is on the stack or taken.
    pub(super) is_waiting: bool,
    pub(super) first_child: Link,
    /// The next child of the same parent, or the row below this one on the stack.
    pub(super) next: Link,
}

impl Row {
    pub(super) const fn new(node: NodeId, block: ListedBlock) -> Self {
        Self {
            node,
            block,
            is_waiting: true,
            first_child: None,
            next: None,
        }
    }

    pub(super) fn encode(&self) -> [u8; ROW_BYTES] {
        let mut row = [0; ROW_BYTES];
        let mut bytes = row.as_mut_slice();
        bytes.put_u128_le(self.node.to_u128());
        bytes.put_slice(&self.block.tag.0);
        bytes.put_slice(&self.block.key);
        for key in [self.block.run, self.block.parent] {
            bytes.put_u8(key.is_some().into());
            bytes.put_slice(&key.unwrap_or_default());
        }
        bytes.put_u16_le(self.block.depth);
        bytes.put_u8(match self.block.pin {
            PinKind::None => 0,
            PinKind::Soft => 1,
            PinKind::Hard => 2,
        });
        bytes.put_u64_le(self.block.bytes);
        bytes.put_u8(self.is_waiting.into());
        bytes.put_slice(&encode_link(self.first_child));
        bytes.put_slice(&encode_link(self.next));
        row
    }

    pub(super) fn decode(row: &[u8; ROW_BYTES]) -> Self {
        let bytes = &mut row.as_slice();
        Self {
            node: NodeId::from_u128(bytes.get_u128_le()),
            block: ListedBlock {
                tag: DomainTag(field(bytes)),
                key: field(bytes),
                run: optional_key(bytes),
                parent: optional_key(bytes),
                depth: bytes.get_u16_le(),
                pin: match bytes.get_u8() {
                    0 => PinKind::None,
                    1 => PinKind::Soft,
                    _ => PinKind::Hard,
                },
                bytes: bytes.get_u64_le(),
            },
            is_waiting: bytes.get_u8() == 1,
            first_child: decode_link(field(bytes)),
            next: decode_link(field(bytes)),
        }
    }
}

fn field<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let mut field = [0; N];
    bytes.copy_to_slice(&mut field);
    field
}

fn optional_key(bytes: &mut &[u8]) -> Option<[u8; 32]> {
    let is_some = bytes.get_u8() == 1;
    let key = field(bytes);
    is_some.then_some(key)
}
