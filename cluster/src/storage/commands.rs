//! The commands on a stopped node's folders. Each keeps the files that it replaces.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use serde::Serialize;
use ultrakv_actors::{BootId, Clock, Entropy};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{LogImage, LogRecord};
use ultrakv_cluster_transport::tls::{Credentials, Identity};
use ultrakv_wire::NodeId;

use super::check::holds;
use super::{Folders, StorageError, read_log, unexpired};
use crate::entry::EntryLog;
use crate::plan::ClusterPlan;
use crate::plan::consensus_folder;

/// The result of [`salvage`], which rewrites a damaged entry log.
#[derive(Clone, Debug, Serialize)]
pub struct Salvaged {
    /// The number of entries that the salvaged entry log has.
    pub entries: usize,
    /// The number of damaged spots that were repaired exactly.
    pub repaired: u64,
    /// The byte ranges of the original log that could not be read.
    pub lost: Vec<Range<u64>>,
    /// Entries that were last written before an unreadable range, which may have changed or deleted them.
    pub possibly_outdated: usize,
    /// The file name under which the damaged log was kept; `None` if the log was intact.
    pub original: Option<String>,
}

/// The result of [`discard`], which sets a node's entry log aside.
#[derive(Clone, Debug, Serialize)]
pub struct Discarded {
    /// The new name of the entry log, if there was one.
    pub original: Option<String>,
}

/// The result of [`force_new_cluster`], which makes a stopped member the only one of a new cluster.
#[derive(Clone, Debug, Serialize)]
pub struct NewCluster {
    /// The new cluster's only member.
    pub node_id: NodeId,
    /// Slots of which the remaining member has no current copy on disk. They start empty.
    pub slots_lost: usize,
    /// The path of the old Raft store.
    pub original: PathBuf,
}

fn member_id(plan: &ClusterPlan, clock: &Clock) -> io::Result<Option<NodeId>> {
    let Some(member) = &plan.member else {
        return Ok(None);
    };
    let credentials = Credentials::load(&member.certs, clock.unix()).map_err(io::Error::other)?;
    let identity = Identity::new(&credentials).map_err(io::Error::other)?;
    Ok(Some(identity.node()))
}

/// Rewrites a damaged entry log from the records that can be read. Does blocking I/O.
///
/// # Errors
/// If there is no log, or a node uses it.
pub fn salvage(
    plan: &ClusterPlan,
    folders: &Folders,
    clock: &Clock,
) -> Result<Salvaged, StorageError> {
    let missing = || io::Error::other("persistence.path has no entry log");
    let mut journal = folders.journal()?.ok_or_else(missing)?;
    let drawn = BootId::draw(&Entropy::machine()).map_err(io::Error::other)?;
    let mut image = LogImage::default();
    // Only entries are irreplaceable: the records that start the log and complete its copies are made again.
    let id = folders.marker().read().unwrap_or(drawn);
    image.apply(&LogRecord::Start(id, member_id(plan, clock)?));
    let complete = |image: &mut LogImage, slot| {
        if image.completed(slot).is_none() {
            image.apply(&LogRecord::Complete(slot, Epoch(u64::MAX)));
        }
    };
    let mut records = Vec::new();
    let damage = read_log(&journal, |record| records.push(record))?;
    let mut before_loss = LogImage::default();
    for (index, record) in records.iter().enumerate() {
        if index == damage.records_before_loss {
            before_loss = image.clone();
        }
        if let LogRecord::Write {
            slot,
            is_staged: false,
            ..
        } = record
        {
            complete(&mut image, *slot);
        }
        image.apply(record);
    }
    if damage.records_before_loss == records.len() {
        before_loss = image.clone();
    }
    for slot in (0..SLOT_COUNT).filter(|_| !damage.lost.is_empty()) {
        complete(&mut image, slot);
        complete(&mut before_loss, slot);
    }
    let mut original = None;
    if !damage.is_none() {
        original = Some(journal.copy_aside("damaged")?);
        journal.rewrite(image.records().map(EntryLog::encode))?;
    }
    let old = before_loss.entries().map(|put| (&put.key, put.version));
    let old: std::collections::BTreeMap<_, _> = old.collect();
    let kept = || unexpired(&image, clock.unix().0);
    Ok(Salvaged {
        entries: kept().count(),
        possibly_outdated: kept()
            .filter(|put| old.get(&put.key) == Some(&put.version))
            .count(),
        repaired: damage.repaired,
        lost: damage.lost,
        original,
    })
}

/// Lets the node start without its entries. Does blocking I/O.
///
/// # Errors
/// If a node uses the log, or it cannot be renamed.
pub fn discard(folders: &Folders) -> Result<Discarded, StorageError> {
    let journal = folders.journal()?;
    folders.marker().remove()?;
    let original = journal.map(|journal| journal.set_aside("discarded"));
    Ok(Discarded {
        original: original.transpose()?,
    })
}

/// Makes a stopped member the only one of a new cluster, with all that it has on disk. Does blocking I/O.
///
/// # Errors
/// If the node is running or is not a member.
pub async fn force_new_cluster(
    plan: &ClusterPlan,
    clock: &Clock,
) -> Result<NewCluster, StorageError> {
    let (Some(member), Some(node_id)) = (&plan.member, member_id(plan, clock)?) else {
        return Err(io::Error::other("cluster.certs and node.data are needed").into());
    };
    let folder = consensus_folder(&member.data);
    if !folder.try_exists()? {
        return Err(io::Error::other("node.data holds no cluster").into());
    }
    let original = folder.with_extension(clock.unix().0.to_string());
    let view = ultrakv_cluster_raft::force_new_cluster(&folder, &original, node_id, clock).await?;
    let is_kept = |slot: &u16| view.entry_log(node_id).is_some() && holds(&view, *slot, node_id);
    Ok(NewCluster {
        node_id,
        slots_lost: (0..SLOT_COUNT).filter(|slot| !is_kept(slot)).count(),
        original,
    })
}
