//! Makes a new cluster from the store of one stopped member, after its cluster has lost its majority for good.
//!
//! The cluster and the store get new ids, so the old members can neither join it nor send it their log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftStateMachine as _};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use ultrakv_actors::{Clock, Entropy};
use ultrakv_cluster_protocol::metadata::{ClusterId, State, View};
use ultrakv_wire::NodeId;

use crate::handle::log_folder;
use crate::log::LogStore;
use crate::machine::MachineAdapter;
use crate::registry::{Published, Registry};
use crate::snapshot::SnapshotFile;
use crate::types::{Addresses, LogId, Membership, RaftId, SnapshotMeta, StoredMembership, Vote};

/// Log entries applied per replay step.
const STEP_ITEMS: u64 = 256;

/// Replaces the store in `folder` atomically, and returns the new metadata. The old store moves to `backup`. Does blocking I/O.
///
/// # Errors
/// If the store is in use, damaged or not that of `node`. It is then unchanged.
pub async fn force_new_cluster(
    folder: &Path,
    backup: &Path,
    node: NodeId,
    clock: &Clock,
) -> io::Result<View> {
    let entropy = Entropy::machine();
    let open = |folder| LogStore::open(&log_folder(folder), &entropy, clock.clone());
    let old = open(folder).map_err(io::Error::other)?;
    let old_disk = old.disk_id();
    let (mut state, last) = replay(old, folder).await?;
    let view = state.view();
    if view.members().get(node).map(|it| it.disk) != Some(old_disk) {
        return Err(io::Error::other("it belongs to another member"));
    }
    if view.members().is_blocks_only(node) {
        return Err(io::Error::other(
            "it belongs to a member that holds only blocks",
        ));
    }

    let snapshots = backup.join("snapshots");
    fs::create_dir(backup)?;
    fs::create_dir(&snapshots)?;
    let mut log = open(backup).map_err(io::Error::other)?;
    let disk = log.disk_id();
    let cluster = ClusterId(u128::from_le_bytes(
        entropy.draw().map_err(io::Error::other)?,
    ));
    let forced = state.force_new_cluster(cluster, node, disk);
    forced.map_err(|refusal| io::Error::other(refusal.to_string()))?;

    let id = RaftId { node, disk };
    let voters = Membership::from(BTreeMap::from([(id, Addresses::default())]));
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), voters),
    };
    let mut freeze = state.freeze().map_err(io::Error::other)?;
    let chunks = std::iter::from_fn(|| freeze.next_chunk().map(Into::into));
    let snapshot = SnapshotFile::current(&snapshots);
    snapshot.write(&meta, chunks)?;
    snapshot.sync()?;
    let vote = Vote::new(last.leader_id.term + 1, id);
    log.save_vote(&vote).await?;
    log.purge(last).await?;
    drop(log);

    renameat_with(CWD, folder, CWD, backup, RenameFlags::EXCHANGE)?;
    fs::File::open(folder.join(".."))?.sync_all()?;
    Ok(state.view())
}

/// Returns the state after replaying the whole log. The last entries may have been committed without this member knowing.
async fn replay(mut log: LogStore, folder: &Path) -> io::Result<(State, LogId)> {
    let published = Published::new();
    let registry = Registry::new(Arc::clone(&published));
    let mut adapter = MachineAdapter::open(&folder.join("snapshots"), log.purged(), registry)?;
    let mut reader = log.get_log_reader().await;
    loop {
        let (last, _) = adapter.applied_state().await?;
        let next = last.map_or(0, |last| last.index + 1);
        let items = reader.try_get_log_entries(next..next + STEP_ITEMS).await?;
        if items.is_empty() {
            let last = last.ok_or_else(|| io::Error::other("it holds no cluster"))?;
            return Ok((State::resume(View::clone(&published.view())), last));
        }
        adapter.apply_all(items)?;
    }
}
