//! A row of the catalog and its encoding, which lasts only as long as one backup.

use bytes::{Buf as _, BufMut as _};
use ultrakv_wire::{DomainTag, NodeId};

use crate::backup::archive::PinKind;
use crate::backup::peer::ListedBlock;
use crate::backup::table::{Link, decode_link, encode_link};

pub(super) const ROW_BYTES: usize = 166;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The block is known only as a parent.
    Absent,
    /// No copy so far lists its run.
    Unaddressable,
    /// Its parent has not been taken.
    Waiting,
    /// It is on the stack.
    Ready,
    Taken,
}

/// A block, and its best copy so far.
pub(super) struct Row {
    pub(super) node: NodeId,
    pub(super) block: ListedBlock,
    pub(super) state: State,
    pub(super) first_child: Link,
    /// The next child of the same parent.
    pub(super) sibling: Link,
    /// The row below this one on the stack.
    pub(super) below: Link,
}

impl Row {
    pub(super) const fn absent(key: [u8; 32]) -> Self {
        Self {
            node: NodeId::from_u128(0),
            block: ListedBlock {
                tag: DomainTag([0; 16]),
                key,
                run: None,
                parent: None,
                depth: 0,
                pin: PinKind::None,
                bytes: 0,
            },
            state: State::Absent,
            first_child: None,
            sibling: None,
            below: None,
        }
    }

    pub(super) fn encode(&self) -> [u8; ROW_BYTES] {
        let mut row = [0; ROW_BYTES];
        let mut bytes = row.as_mut_slice();
        bytes.put_slice(&self.block.key);
        bytes.put_u128_le(self.node.to_u128());
        bytes.put_slice(&self.block.tag.0);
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
        bytes.put_u8(match self.state {
            State::Absent => 0,
            State::Unaddressable => 1,
            State::Waiting => 2,
            State::Ready => 3,
            State::Taken => 4,
        });
        for link in [self.first_child, self.sibling, self.below] {
            bytes.put_slice(&encode_link(link));
        }
        row
    }

    pub(super) fn decode(row: &[u8; ROW_BYTES]) -> Self {
        let bytes = &mut row.as_slice();
        let key = field(bytes);
        Self {
            node: NodeId::from_u128(bytes.get_u128_le()),
            block: ListedBlock {
                tag: DomainTag(field(bytes)),
                key,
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
            state: match bytes.get_u8() {
                0 => State::Absent,
                1 => State::Unaddressable,
                2 => State::Waiting,
                3 => State::Ready,
                _ => State::Taken,
            },
            first_child: decode_link(field(bytes)),
            sibling: decode_link(field(bytes)),
            below: decode_link(field(bytes)),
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
