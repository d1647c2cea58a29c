//! A pool in files, one for each part, whose length follows what the budget leaves to blocks.
//!
//! Blocks keep to the leading [chunks](super::chunks), as in pinned memory. The files are cut once the stranded blocks have moved. They
//! grow before their new pages are used, because that can fail.

use super::Shard;
use crate::arena::Parts;

/// The size of a pool's files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Files {
    /// The length of each file.
    pub(super) pages: u32,
    /// The unit in which that changes.
    pub(super) chunk_bytes: u64,
}

impl Shard {
    /// Says that each part of a [fixed](Self::set_memory_fixed) pool is a file of `bytes`, which changes by multiples of `chunk_bytes`.
    ///
    /// # Panics
    /// If a block lies beyond the end. None lies beyond [`Self::wanted_file_bytes`].
    pub fn set_file_bytes(&mut self, bytes: u64, chunk_bytes: u64) {
        let pages = u32::try_from(bytes / u64::from(self.config.page_bytes)).unwrap_or(u32::MAX);
        let files = Files { pages, chunk_bytes };
        self.files = Some(files);
        self.regions.open_shared(self.empty_pool());
        self.follow_budget_in_files(files);
        assert!(self.stranded_end() <= pages, "a file is cut before a block");
        self.regions.change_shared(|pool| pool.discard_from(pages));
    }

    /// The length that each file should have now; `None` unless the pool is in files.
    pub fn wanted_file_bytes(&self) -> Option<u64> {
        let files = self.files?;
        let in_use = self.in_whole_chunks(self.stranded_end().into());
        let pages = in_use.min(files.pages).max(self.wanted_part_limit());
        Some(u64::from(pages) * u64::from(self.config.page_bytes))
    }

    pub(super) fn follow_budget_in_files(&mut self, files: Files) {
        let wanted = self.wanted_part_limit();
        if !self.is_limit_near(wanted) || self.part_limit() > files.pages {
            let limit = wanted.min(files.pages);
            self.regions.change_shared(|pool| pool.set_limit(limit));
        }
    }

    fn stranded_end(&self) -> u32 {
        self.regions.shared().map_or(0, Parts::stranded_end)
    }
}
