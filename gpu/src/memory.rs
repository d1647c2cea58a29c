//! Owners of device memory, and lists of ranges in it that keep their owners alive.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use crate::{Gpu, GpuError};

/// Most pieces in one [`DeviceRanges`], after neighbours are merged.
pub(crate) const PIECES_MAX: usize = 1 << 20;
/// The most CUDA IPC handles and sets of descriptors that one GPU has mapped.
pub(crate) const IMPORTS_MAX: usize = 4096;

/// A range of device memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    /// The start of the allocation or the reservation that contains the range. One copy must not span two, even adjacent ones.
    base: u64,
    pub(crate) address: u64,
    pub(crate) len: u64,
}

impl Piece {
    pub(crate) const fn whole(address: u64, len: u64) -> Self {
        Self {
            base: address,
            address,
            len,
        }
    }

    pub(crate) const fn shares_allocation(self, other: Self) -> bool {
        self.base == other.base
    }

    /// Splits off and returns the first `len` bytes of the device range, or all of it if it is shorter.
    pub(crate) fn split_front(&mut self, len: u64) -> Self {
        let len = len.min(self.len);
        let front = Self { len, ..*self };
        self.address += len;
        self.len -= len;
        front
    }

    /// Extends this range by `next` if that directly follows it in the same allocation, and returns whether it did.
    pub(crate) fn absorb(&mut self, next: Self) -> bool {
        let follows = self.shares_allocation(next) && self.address + self.len == next.address;
        if follows {
            self.len += next.len;
        }
        follows
    }
}

/// Releases device memory when it is dropped.
#[derive(Debug)]
struct Owner {
    gpu: Gpu,
    memory: Memory,
}

#[derive(Debug)]
enum Memory {
    Pages(Vec<Piece>),
    Imported {
        address: u64,
        _counted: OwnedSemaphorePermit,
    },
    /// Memory that the CUDA context owns, and that is freed only with the context.
    Fixed,
}

impl Drop for Owner {
    fn drop(&mut self) {
        match &self.memory {
            Memory::Pages(pieces) => {
                let mut pool = self.gpu.shared().pool.lock();
                pieces.iter().for_each(|piece| pool.give_back(*piece));
            }
            Memory::Imported { address, .. } => self.gpu.close(*address),
            Memory::Fixed => {}
        }
    }
}

/// Memory from a GPU's pool, with arbitrary initial contents. Clones share it; it is freed with the last clone or [`DeviceRanges`].
#[derive(Clone, Debug)]
pub struct Buffer {
    owner: Arc<Owner>,
    len: u64,
}

impl Buffer {
    pub(crate) fn new(gpu: Gpu, pages: Vec<Piece>, len: u64) -> Self {
        let memory = Memory::Pages(pages);
        let owner = Arc::new(Owner { gpu, memory });
        Self { owner, len }
    }

    /// Returns the GPU buffer's requested length, in bytes.
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Whether the GPU buffer's length is 0.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The GPU that holds the buffer.
    pub fn gpu(&self) -> &Gpu {
        &self.owner.gpu
    }

    /// Returns the ranges that cover the whole buffer.
    pub fn place(&self) -> DeviceRanges {
        let mut ranges = DeviceRanges::new();
        if let Memory::Pages(pages) = &self.owner.memory {
            for mut run in pages.iter().copied() {
                ranges.add(run.split_front(self.len - ranges.len));
            }
        }
        ranges.hold(&self.owner);
        ranges
    }
}

/// Another process's allocation, mapped through CUDA IPC. Clones share it; it is unmapped with the last clone or [`DeviceRanges`].
#[derive(Clone, Debug)]
pub struct Import {
    owner: Arc<Owner>,
    /// See [`Piece::base`].
    base: u64,
    range: Range<u64>,
}

impl Import {
    /// Wraps a mapped range of device memory. Without a permit, the range is the context's own and is never unmapped.
    pub(crate) fn new(gpu: Gpu, range: Range<u64>, permit: Option<OwnedSemaphorePermit>) -> Self {
        let memory = permit.map_or(Memory::Fixed, |permit| Memory::Imported {
            address: range.start,
            _counted: permit,
        });
        let owner = Arc::new(Owner { gpu, memory });
        let base = range.start;
        Self { owner, base, range }
    }

    /// Cuts a reservation into the allocations of these lengths that fill it.
    pub(crate) fn split(self, lengths: &[u64]) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut start = self.range.start;
        for len in lengths {
            let range = start..start + len;
            start = range.end;
            parts.push(Self {
                range,
                ..self.clone()
            });
        }
        parts
    }

    /// The size of the whole allocation, as the driver reports it.
    pub const fn len(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }

    /// Whether the imported allocation's length is 0.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The GPU that mapped the imported allocation.
    pub fn gpu(&self) -> &Gpu {
        &self.owner.gpu
    }
}

/// An ordered list of checked ranges in buffers and imports: the source or target of a transfer. It keeps its memory alive.
#[derive(Clone, Debug, Default)]
pub struct DeviceRanges {
    pub(crate) pieces: Vec<Piece>,
    /// Owners of the memory, keyed by their address.
    owners: BTreeMap<usize, Arc<Owner>>,
    len: u64,
}

impl DeviceRanges {
    /// Creates an empty list of GPU memory ranges.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends `len` bytes that start `offset` bytes into the import.
    ///
    /// # Errors
    /// [`GpuError::Range`] or [`GpuError::TooLarge`]; the list is unchanged.
    pub fn push(&mut self, import: &Import, offset: u64, len: u64) -> Result<(), GpuError> {
        if offset.checked_add(len).is_none_or(|end| end > import.len()) {
            return Err(GpuError::Range);
        }
        if self.pieces.len() >= PIECES_MAX {
            return Err(GpuError::TooLarge);
        }
        let base = import.base;
        let address = import.range.start + offset;
        self.add(Piece { base, address, len });
        self.hold(&import.owner);
        Ok(())
    }

    /// Appends the ranges of another list.
    ///
    /// # Errors
    /// [`GpuError::TooLarge`]; the list is unchanged.
    pub fn append(&mut self, other: Self) -> Result<(), GpuError> {
        if self.pieces.len() + other.pieces.len() > PIECES_MAX {
            return Err(GpuError::TooLarge);
        }
        other.pieces.into_iter().for_each(|piece| self.add(piece));
        self.owners.extend(other.owners);
        Ok(())
    }

    /// Returns the total length in bytes.
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Whether the ranges of GPU memory have a total length of 0.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn is_on(&self, gpu: &Gpu) -> bool {
        let mut owners = self.owners.values();
        owners.all(|owner| std::ptr::eq(owner.gpu.shared(), gpu.shared()))
    }

    fn add(&mut self, piece: Piece) {
        self.len += piece.len;
        if piece.len > 0
            && !self
                .pieces
                .last_mut()
                .is_some_and(|last| last.absorb(piece))
        {
            self.pieces.push(piece);
        }
    }

    fn hold(&mut self, owner: &Arc<Owner>) {
        let entry = self.owners.entry(Arc::as_ptr(owner).addr());
        entry.or_insert_with(|| Arc::clone(owner));
    }
}
