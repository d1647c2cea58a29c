//! The log and the state machine as openraft needs them for [`AdaptiveTypes`].
//!
//! Those types are public. If they implemented openraft's traits for both configurations, calls of their methods would be ambiguous.

use std::fmt::Debug;
use std::ops::RangeBounds;

use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder, Snapshot};

use super::AdaptiveTypes;
use crate::log::{LogReader, LogStore};
use crate::machine::{Machine, MachineAdapter, SnapshotWriter};
use crate::snapshot::SnapshotFile;
use crate::types::{
    Entry, LogId, Outcome, RaftTypes, SnapshotMeta, StorageError, StoredMembership, Vote,
};

/// Passes every call on.
pub(crate) struct Adaptive<T>(pub(crate) T);

impl<T: RaftLogReader<RaftTypes>> RaftLogReader<AdaptiveTypes> for Adaptive<T> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.0.limited_get_log_entries(start, end).await
    }
}

impl RaftLogStorage<AdaptiveTypes> for Adaptive<LogStore> {
    type LogReader = Adaptive<LogReader>;

    async fn get_log_state(&mut self) -> Result<LogState<AdaptiveTypes>, StorageError> {
        let state = self.0.get_log_state().await?;
        Ok(LogState {
            last_purged_log_id: state.last_purged_log_id,
            last_log_id: state.last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        Adaptive(self.0.get_log_reader().await)
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.0.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.0.read_vote().await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        self.0.read_committed().await
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<AdaptiveTypes>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.0.append_durably(entries).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.0.truncate(log_id).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.0.purge(log_id).await
    }
}

impl<M: Machine> RaftStateMachine<AdaptiveTypes> for Adaptive<MachineAdapter<M>> {
    type SnapshotBuilder = Adaptive<SnapshotWriter>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        self.0.applied_state().await
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        Adaptive(self.0.get_snapshot_builder().await)
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        self.0.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<AdaptiveTypes>>, StorageError> {
        Ok(self.0.get_current_snapshot().await?.map(convert))
    }
}

impl RaftSnapshotBuilder<AdaptiveTypes> for Adaptive<SnapshotWriter> {
    async fn build_snapshot(&mut self) -> Result<Snapshot<AdaptiveTypes>, StorageError> {
        self.0.build_snapshot().await.map(convert)
    }
}

fn convert(Snapshot { meta, snapshot }: Snapshot<RaftTypes>) -> Snapshot<AdaptiveTypes> {
    Snapshot { meta, snapshot }
}
