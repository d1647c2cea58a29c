//! Tests of the storage with openraft's conformance suite, and of cases that the suite does not cover.

mod cluster;
mod elections;
mod faults;
pub(crate) mod fixture;
mod kills;
mod members;
mod partitions;

use std::io;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::RaftStateMachine;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;
use ultrakv_actors::{Clock, Entropy};

use super::log::LogStore;
use super::machine::{Frozen, Machine, MachineAdapter};
use super::types::RaftTypes;

/// A test state machine that records every batch applied to it.
#[derive(Default)]
pub(super) struct ToyMachine {
    batches: Vec<Bytes>,
}

impl Machine for ToyMachine {
    fn apply(&mut self, index: u64, batch: &Bytes) -> io::Result<Bytes> {
        self.batches.push(batch.clone());
        Ok(index.to_le_bytes().to_vec().into())
    }

    fn freeze(&self) -> io::Result<Frozen> {
        Ok(Box::new(self.batches.clone().into_iter()))
    }

    fn install(&mut self, chunks: &mut dyn Iterator<Item = io::Result<Bytes>>) -> io::Result<()> {
        self.batches = chunks.collect::<io::Result<_>>()?;
        Ok(())
    }
}

struct FreshStoreBuilder;

impl StoreBuilder<RaftTypes, LogStore, MachineAdapter<ToyMachine>, TempDir> for FreshStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, MachineAdapter<ToyMachine>), StorageError<RaftTypes>> {
        let folder = tempfile::tempdir().unwrap();
        let log = LogStore::open(
            &folder.path().join("log"),
            &Entropy::seeded(1),
            Clock::machine(),
        );
        let adapter = MachineAdapter::open(
            &folder.path().join("snapshots"),
            None,
            ToyMachine::default(),
        );
        Ok((folder, log.unwrap(), adapter.unwrap()))
    }
}

#[tokio::test]
async fn storage_passes_the_conformance_suite() {
    Suite::test_all(FreshStoreBuilder).await.unwrap();
}

#[tokio::test]
async fn snapshot_received_before_a_crash_is_installed_if_the_log_was_purged() {
    let [leader, follower] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut adapter = MachineAdapter::open(leader.path(), None, ToyMachine::default()).unwrap();
    adapter.apply_all((0..9).map(kills::entry)).unwrap();
    let mut writer = adapter.get_snapshot_builder().await;
    let built = writer.build_snapshot().await.unwrap();
    let last = built.meta.last_log_id;

    let start = |purged| MachineAdapter::open(follower.path(), purged, ToyMachine::default());
    assert!(start(last).is_err(), "nothing has what was cut");
    for purged in [None, last] {
        let received = start(None).unwrap().temp_files().next();
        std::fs::copy(built.snapshot.path(), received.path()).unwrap();
        let (applied, _) = start(purged).unwrap().applied_state().await.unwrap();
        assert_eq!(applied, purged);
        assert!(!received.path().exists());
    }
}

#[tokio::test]
async fn machine_is_restored_from_a_complete_snapshot_only() {
    let folder = tempfile::tempdir().unwrap();
    let mut adapter = MachineAdapter::open(folder.path(), None, ToyMachine::default()).unwrap();
    adapter.apply_all((0..9).map(kills::entry)).unwrap();
    let mut writer = adapter.get_snapshot_builder().await;
    // Entries applied after the freeze are not in the snapshot.
    adapter.apply_all([kills::entry(9)]).unwrap();
    let built = writer.build_snapshot().await.unwrap();
    assert_eq!(built.meta.last_log_id, Some(kills::entry(8).log_id));

    let mut again = MachineAdapter::open(folder.path(), None, ToyMachine::default()).unwrap();
    assert_eq!(
        again.applied_state().await.unwrap().0,
        built.meta.last_log_id
    );
    let path = built.snapshot.path();
    let whole = std::fs::read(path).unwrap();
    for cut in [0, 7, 30, whole.len() / 2, whole.len() - 1] {
        std::fs::write(path, &whole[..cut]).unwrap();
        assert!(
            MachineAdapter::open(folder.path(), None, ToyMachine::default()).is_err(),
            "cut at {cut}"
        );
    }
    std::fs::write(folder.path().join("7.aside"), b"half").unwrap();
    std::fs::write(path, &whole).unwrap();
    MachineAdapter::open(folder.path(), None, ToyMachine::default()).unwrap();
    assert!(!folder.path().join("7.aside").exists());
}

#[test]
fn a_disk_is_measured_before_elections_rely_on_it() {
    let folder = tempfile::tempdir().unwrap();
    let clock = Clock::machine();
    let log = LogStore::open(folder.path(), &Entropy::seeded(1), clock.clone()).unwrap();
    assert!(!log.probe(&clock, Duration::ZERO).unwrap());
    assert!(log.flush_stats().count() > 0);
    assert!(log.flush_stats().under_us(500) <= log.flush_stats().under_us(999));
    println!(
        "{:?}",
        [500, 990, 999].map(|part| log.flush_stats().under_us(part))
    );
}
