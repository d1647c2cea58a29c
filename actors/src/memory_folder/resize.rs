//! Changes the length of a memory folder's files. All parts have the same.

use std::io;

use ultrakv_base::to_u64;
use ultrakv_cache::CHUNK_BYTES;

use super::MemoryFolder;

impl MemoryFolder {
    /// The length of each part's file.
    pub(crate) fn file_bytes(&self) -> u64 {
        let lengths = self.inner.parts.iter().map(|part| part.file_bytes());
        lengths.min().unwrap_or(0)
    }

    pub(crate) fn chunk_bytes(&self) -> u64 {
        self.inner.chunk_bytes
    }

    /// Brings the files one step nearer to this length, which takes the kernel some milliseconds.
    pub(crate) fn resize_towards(&self, wanted_bytes: u64) -> io::Result<()> {
        let former = self.file_bytes();
        let step = to_u64(CHUNK_BYTES).next_multiple_of(self.chunk_bytes());
        let bytes = wanted_bytes.clamp(former.saturating_sub(step), former + step);
        let mut parts = self.inner.parts.iter();
        parts.try_for_each(|part| part.resize(bytes))
    }
}
