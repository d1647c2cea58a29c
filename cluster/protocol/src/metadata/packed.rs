//! A serde `with` adapter that encodes a list of ids as one byte string, since a command can name thousands of them.

#![warn(clippy::indexing_slicing)]

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error, Visitor};
use serde::{Deserializer, Serializer};
use ultrakv_wire::{BootId, Incarnation, NodeId};

/// A value with a fixed-size encoding.
pub(super) trait Packed: Sized {
    /// The encoded size in bytes.
    const BYTES: usize;

    /// Appends the encoding to `to`.
    fn put(&self, to: &mut Vec<u8>);

    /// Decodes a value from exactly `BYTES` bytes.
    fn take(bytes: &[u8]) -> Option<Self>;
}

impl Packed for u8 {
    const BYTES: usize = 1;

    fn put(&self, to: &mut Vec<u8>) {
        to.push(*self);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        bytes.first().copied()
    }
}

impl<const N: usize> Packed for [u8; N] {
    const BYTES: usize = N;

    fn put(&self, to: &mut Vec<u8>) {
        to.extend(self);
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok()
    }
}

impl Packed for NodeId {
    const BYTES: usize = 16;

    fn put(&self, to: &mut Vec<u8>) {
        to.extend(self.to_u128().to_le_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.try_into().ok()?;
        Some(Self::from_u128(u128::from_le_bytes(bytes)))
    }
}

impl Packed for Incarnation {
    const BYTES: usize = 2 * NodeId::BYTES;

    fn put(&self, to: &mut Vec<u8>) {
        self.node.put(to);
        to.extend(self.boot.to_u128().to_le_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (node, boot) = bytes.split_at_checked(NodeId::BYTES)?;
        let boot = u128::from_le_bytes(boot.try_into().ok()?);
        Some(Self {
            node: NodeId::take(node)?,
            boot: BootId::from_u128(boot),
        })
    }
}

pub(super) fn serialize<T: Packed, S: Serializer>(
    list: &[T],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut bytes = Vec::with_capacity(list.len() * T::BYTES);
    for item in list {
        item.put(&mut bytes);
    }
    serializer.serialize_bytes(&bytes)
}

pub(super) fn deserialize<'de, T: Packed, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Bytes<T>(PhantomData<T>);
    impl<T: Packed> Visitor<'_> for Bytes<T> {
        type Value = Vec<T>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "bytes, {} for each item", T::BYTES)
        }
        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
            let items = bytes.chunks_exact(T::BYTES);
            if !items.remainder().is_empty() {
                return Err(E::invalid_length(bytes.len(), &self));
            }
            let items = items.map(T::take).collect::<Option<_>>();
            items.ok_or_else(|| E::invalid_length(bytes.len(), &self))
        }
    }
    deserializer.deserialize_bytes(Bytes(PhantomData))
}
