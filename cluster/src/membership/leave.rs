//! Erases the blocks of a node that leaves, which later erasures of users would not reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use ultrakv_cluster_protocol::metadata::{DRAIN_ERASED, JobId, JobState, MemberState, View};

use super::Reconciler;
use crate::local::LocalNode;

/// A disk that fails must not keep its node from leaving.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout grows by a second for so many bytes of memory, which may have to be overwritten.
const ERASED_BYTES_PER_SECOND: u64 = 1 << 30;

#[derive(Default)]
pub(super) struct Leaving {
    /// The latest drain that erased this node, and whether that succeeded.
    drain: Option<(JobId, Shared<BoxFuture<'static, bool>>)>,
    has_left: bool,
}

impl Reconciler {
    /// The last step of a drain after which the node leaves. Returns the job's final reason once the step is over.
    pub(super) fn erase_for_drain(&mut self, job: JobId) -> Option<&'static str> {
        self.leaving.drain.take_if(|(earlier, _)| *earlier != job);
        if self.leaving.drain.is_none() && !self.parts.local.cache.retained_paths(1).is_empty() {
            return None;
        }
        if let Some(disk) = self.parts.local.cache.disk() {
            disk.set_domains(BTreeMap::new());
        }
        let (_, erasing) = self.leaving.drain.get_or_insert_with(|| {
            let local = Arc::clone(&self.parts.local);
            let within =
                TIMEOUT + Duration::from_secs(local.cache.bytes_max() / ERASED_BYTES_PER_SECOND);
            let erase = async move { local.erase_blocks().await && local.host.compact_log().await };
            let task = tokio::spawn(tokio::time::timeout(within, erase));
            (
                job,
                task.map(|it| matches!(it, Ok(Ok(true)))).boxed().shared(),
            )
        });
        if erasing.clone().now_or_never()? {
            Some(DRAIN_ERASED)
        } else {
            Some("its files could not be erased; delete them")
        }
    }

    /// Whether the node has begun to erase its blocks, and so must write no more. That ends if its drain is undone.
    pub(super) fn is_leaving(&self, view: &View) -> bool {
        let is_draining = view
            .members()
            .get(self.parts.local.me)
            .is_some_and(|me| me.state == MemberState::Draining);
        let erasing = self.leaving.drain.as_ref().map(|(job, _)| *job);
        let is_erasing = view.jobs().iter().any(|job| {
            Some(job.id) == erasing && matches!(job.state, JobState::Running | JobState::Done)
        });
        is_draining && is_erasing || self.parts.local.has_left(view)
    }

    /// Erases the blocks that the node still has when it learns that it has left.
    pub(super) fn erase_after_leaving(&mut self, view: &View) {
        if self.leaving.has_left || !self.parts.local.has_left(view) {
            return;
        }
        self.leaving.has_left = true;
        if let Some(folder) = self.parts.local.cache.memory_folder() {
            folder.release();
        }
        let local = Arc::clone(&self.parts.local);
        tokio::spawn(async move { local.erase_blocks().await });
    }
}

impl LocalNode {
    /// Whether the node has left after a drain. One that was forgotten keeps its blocks, and joins again.
    fn has_left(&self, view: &View) -> bool {
        let me = view.members().get(self.me);
        me.is_some_and(|me| me.boot == self.boot && me.state == MemberState::Left)
            && self.was_drained()
    }

    /// Returns whether no folder has blocks any more.
    async fn erase_blocks(&self) -> bool {
        let disk = self.cache.disk();
        // Deleting whole files first is far quicker than erasing their blocks.
        if let Some(disk) = disk {
            disk.clear(self.clock.deadline(TIMEOUT)).await;
        }
        let is_erased = self.cache.erase_where(|_| true).await.is_ok();
        is_erased && disk.is_none_or(ultrakv_actors::Disk::is_whole)
    }
}
