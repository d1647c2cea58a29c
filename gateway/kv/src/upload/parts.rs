//! Divides an upload among several senders, which fill their blocks at the same time.

use tokio::sync::OwnedSemaphorePermit;
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::problem::Problem;

use super::{Incoming, Upload};
use crate::KvState;

/// One sender's blocks of an upload, on their way to or from that sender's task.
pub(crate) struct UploadPart {
    blocks: Vec<Incoming>,
    /// An empty permit while the sender is fast. The whole upload holds the real share.
    share: Option<OwnedSemaphorePermit>,
    heap: Option<OwnedSemaphorePermit>,
}

impl<'a> Upload<'a> {
    /// Deals the blocks out to `count` senders in turn. The upload has none until [`Self::merge`].
    pub(crate) fn split(&mut self, count: usize) -> Vec<UploadPart> {
        let empty_part = || UploadPart {
            blocks: Vec::new(),
            share: self.share.as_mut().and_then(|share| share.split(0)),
            heap: None,
        };
        let mut parts = Vec::from_iter(std::iter::repeat_with(empty_part).take(count));
        let mut blocks = self.blocks.drain(..);
        while blocks.len() > 0 {
            for part in &mut parts {
                part.blocks.extend(blocks.next());
            }
        }
        parts
    }

    /// Takes back the filled parts of [`Self::split`], in the same order.
    pub(crate) fn merge(&mut self, parts: Vec<UploadPart>) -> Result<(), Problem> {
        let has_slow_sender = parts.iter().any(|part| part.share.is_none());
        let mut senders = Vec::with_capacity(parts.len());
        for part in parts {
            match (&mut self.heap, part.heap) {
                (Some(heap), Some(more)) => heap.merge(more),
                (Some(_), None) => {}
                (heap @ None, more) => *heap = more,
            }
            senders.push(part.blocks.into_iter());
        }
        while senders.iter().any(|blocks| blocks.len() > 0) {
            let next = senders.iter_mut().filter_map(Iterator::next);
            self.blocks.extend(next);
        }
        // A run is committed either from pages or from the heap.
        if has_slow_sender {
            self.move_to_heap()?;
        }
        Ok(())
    }

    /// An upload that receives the blocks of a part. It ends with [`Self::into_part`], and not with a commit.
    pub(crate) fn from_part(state: &'a KvState, part: UploadPart, deadline: Deadline) -> Self {
        Self {
            blocks: part.blocks,
            share: part.share,
            heap: part.heap,
            ..Self::new(state, Vec::new(), None, None, deadline)
        }
    }

    pub(crate) fn into_part(self) -> UploadPart {
        UploadPart {
            blocks: self.blocks,
            share: self.share,
            heap: self.heap,
        }
    }
}
