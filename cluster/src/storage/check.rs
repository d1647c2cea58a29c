//! Decides at a start whether the entry log is the right one, and can be used.

use std::time::Duration;

use ultrakv_actors::{Journal, MainFolder, Node};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::metadata::{Sharing, View};
use ultrakv_cluster_protocol::replica::LogImage;
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::NodeId;

use super::{Folders, StorageError, read_image, unexpired};
use crate::entry::EntryLog;
use crate::network::transports::Transports;
use crate::plan::ClusterPlan;
use crate::stores::{saved_groups, saved_tags};

/// How long a member with a damaged log waits for the others to connect.
const PEERS_TIMEOUT: Duration = Duration::from_secs(30);
const PEERS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Loads the entry log; `None` for an ephemeral node. A standalone node's plan gains the services that have entries and that its
/// settings leave out. Does blocking I/O.
pub(crate) fn load(
    plan: &mut ClusterPlan,
    folders: &Folders,
    node: &Node,
    consensus: &Consensus,
    transports: Option<&Transports>,
) -> Result<Option<EntryLog>, StorageError> {
    let marker = folders.marker();
    let now = node.clock().unix().0;
    let member = plan.member.as_ref().map(|_| consensus.node());
    let Some(main) = &folders.main else {
        // A folder that cannot be locked is another node's.
        let unused = folders.journal().ok().flatten();
        let unused = unused.as_ref().map(read_image).transpose()?;
        let unused = unused.filter(|(image, _)| image.member() == member);
        let has_entries = unused.is_some_and(|(image, _)| unexpired(&image, now).next().is_some());
        if has_entries || marker.read().is_some() {
            return Err(StorageError::Disabled);
        }
        return Ok(None);
    };
    let journal = main.journal();
    let (mut image, damage) = read_image(&journal)?;
    let has_entries = unexpired(&image, now).next().is_some();
    let owner = image.member();
    if has_entries && owner != member && image.id(owner).is_some() {
        let owner = owner.map_or("a standalone node".to_owned(), |it| format!("member {it}"));
        return Err(StorageError::OtherNode(owner));
    }
    if has_entries && member.is_some() && consensus.is_pristine() {
        return Err(StorageError::NoMetadata);
    }
    if member.is_none() && !damage.is_none() {
        return Err(StorageError::Damaged);
    } else if !damage.lost.is_empty() {
        set_aside_damaged_log(&journal, folders, consensus, transports)?;
        image = LogImage::default();
    } else if marker.read().is_some_and(|id| Some(id) != image.id(member)) {
        return Err(StorageError::Missing);
    } else if damage.repaired > 0 {
        tracing::warn!(
            code = "entry_log_repaired",
            repairs = damage.repaired,
            "repaired the entry log"
        );
    }
    let is_named = member.is_some() || check_domains(plan, main, &image, now)?;
    let id = image.id(member).filter(|_| is_named);
    if id.is_none() {
        marker.remove()?;
    }
    let began_us = consensus.clock().boot_us();
    let mut log = EntryLog::new(journal, image, marker, id, member, node.boot_id());
    log.first_flush = Duration::from_micros(consensus.clock().boot_us().saturating_sub(began_us));
    EntryLog::count_damage(!damage.is_none());
    Ok(Some(log))
}

/// Sets a member's damaged log aside, once running members have all its slots. A member dials only after its own log has passed
/// this check, so two damaged ones never count on each other.
fn set_aside_damaged_log(
    journal: &Journal,
    folders: &Folders,
    raft: &Consensus,
    transports: Option<&Transports>,
) -> Result<(), StorageError> {
    let deadline = raft.clock().deadline(PEERS_TIMEOUT);
    loop {
        let peers = transports.into_iter().flat_map(|it| it.quic.peers());
        let running: Vec<NodeId> = peers
            .filter(|it| it.inbound > 0)
            .map(|it| it.node)
            .collect();
        let view = raft.view();
        let is_covered = |slot| {
            !holds(&view, slot, raft.node()) || running.iter().any(|node| holds(&view, slot, *node))
        };
        if (0..SLOT_COUNT).all(is_covered) {
            break;
        }
        if deadline.passed(raft.clock().now()) {
            return Err(StorageError::Damaged);
        }
        std::thread::sleep(PEERS_POLL_INTERVAL);
    }
    folders.marker().remove()?;
    let file = journal.set_aside("damaged")?;
    tracing::error!(
        code = "entry_log_damaged",
        file,
        "the entry log is damaged; copying the entries from the other members"
    );
    Ok(())
}

/// Whether a node has the current entries of a slot, in memory or in its log.
pub(super) fn holds(view: &View, slot: u16, node: NodeId) -> bool {
    let in_sync = view.slots().get(slot).map(|it| &it.ownership.in_sync);
    view.is_log_current(slot, node) || in_sync.into_iter().flatten().any(|it| it.node == node)
}

/// Makes sure that a standalone node has the secret and a service for every logged entry's domain, and returns whether it has the secrets
/// of its last run.
fn check_domains(
    plan: &mut ClusterPlan,
    main: &MainFolder,
    image: &LogImage,
    now: u64,
) -> Result<bool, StorageError> {
    let saved = saved_tags(main);
    if saved.is_empty() && unexpired(image, now).next().is_some() {
        return Err(StorageError::NoSecrets);
    }
    let groups = saved_groups(&main.saved_state().unwrap_or_default());
    for (sharing, tag) in &saved {
        let entries = || unexpired(image, now).filter(|put| put.key.tag() == *tag);
        let (services, group) = match sharing {
            Sharing::Alone(service) => (vec![service], None),
            Sharing::Group(group) => {
                let members = groups.iter().filter(|(_, saved)| *saved == group);
                (Vec::from_iter(members.map(|(it, _)| it)), Some(group))
            }
        };
        // A service that moves would miss its entries. One that is left out of a group finds them when it returns.
        let mut declared = services.iter().filter_map(|it| plan.services.get(*it));
        let has_moved = declared.any(|now| now.as_ref() != group);
        let is_used = match sharing {
            Sharing::Alone(service) => plan.services.contains_key(service),
            Sharing::Group(group) => plan.services.values().flatten().any(|it| it == group),
        };
        if is_used && !has_moved || entries().next().is_none() {
            continue;
        }
        if has_moved || services.is_empty() {
            let domain = sharing.label();
            let entries = entries().count();
            return Err(StorageError::Unused { domain, entries });
        }
        let left_out = services.into_iter().map(|it| (it.clone(), group.cloned()));
        plan.services.extend(left_out);
    }
    Ok(!saved.is_empty())
}
