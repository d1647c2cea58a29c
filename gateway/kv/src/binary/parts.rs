//! The addresses of a chain whose blocks have several parts. Stored blocks depend on this format.
//!
//! ```text
//! keys        a                 b
//! addresses   a.0 ── a.1 ── a.2 ── b.0 ── b.1 ── b.2
//!                           └─ the attachments of a, one for each part
//! ```

use std::iter::{once, repeat_n};

const VERSION: u8 = 1;

/// Adds the number of parts to an encoded layout, so that each number has its own namespace.
pub(super) fn encode_format(layout: &[u8], parts: u8) -> Vec<u8> {
    match parts {
        1 => layout.to_vec(),
        _ => [layout, &[VERSION, parts]].concat(),
    }
}

/// A name for each part of each block. An address covers those before it, so only a block's first part needs the key.
pub(super) fn names<'a>(keys: &'a [&'a [u8]], parts: usize) -> impl Iterator<Item = &'a [u8]> {
    keys.iter()
        .flat_map(move |key| once(*key).chain(repeat_n(&[][..], parts - 1)))
}

/// The name of one part of an attachment.
pub(super) fn attachment(name: &str, part: usize, parts: usize) -> String {
    match parts {
        1 => name.to_owned(),
        _ => format!("{part}/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::{EffectiveDomain, Namespace};

    use super::*;

    #[test]
    fn addresses_match_the_golden_file() {
        let domain = EffectiveDomain::from_bytes([1; 32]);
        let namespace = Namespace::new(&domain, "model", &encode_format(&[], 2));
        let mut chain = namespace.chain(names(&[b"a", b"b"], 2));
        chain.extend(namespace.attached(&chain, &attachment("state", 1, 2)));
        let hex = |bytes: &[u8; 32]| bytes.map(|byte| format!("{byte:02x}")).concat();
        let keys = Vec::from_iter(chain.iter().map(|address| hex(address.key.as_bytes())));
        assert_eq!(keys, Vec::from_iter(include_str!("parts-v1.txt").lines()));
    }
}
