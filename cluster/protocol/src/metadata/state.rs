//! The metadata state machine: applies commands one at a time, and every command has a defined outcome.
//!
//! It passes each command to the part of the state that it changes, and applies the consequences to the other parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_config::StrategyOptions;
use ultrakv_wire::{Incarnation, NodeId};

use super::access::Access;
use super::command::{Command, Found, JobCreate, MemberJoin, MemberStart, PinSet, ServiceSet};
use super::deletion_log::DeletionLog;
use super::entry::Entry;
use super::jobs::Jobs;
use super::logs::Disks;
use super::member::Members;
use super::outcome::{Done, Outcome, Present, Refusal};
use super::released::Meaning;
use super::services::{KeySource, Services, Sharing};
use super::slots::Slots;
use super::view::View;
use super::{BRANCHES_SINCE, ClusterId, LOG_SINCE, TokenDigest};
use crate::directory::{self, Directory, DirectoryIncarnation, Section};

/// The directory may take the members' total budget divided by this, which lists every block if they have 352 KiB or more.
const TOTAL_BUDGET_DIVISOR: u64 = 4_096;
/// Every member holds the whole directory, so its share of the total is limited to the smallest budget divided by this.
const SMALLEST_BUDGET_DIVISOR: u64 = 16;

/// All metadata except the directory's records: small, and cloned by counting references.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Core {
    pub(super) founded: Option<Found>,
    pub(super) version: u16,
    pub(super) applied_index: u64,
    pub(super) revision: u64,
    pub(super) members: Arc<Members>,
    pub(super) services: Arc<Services>,
    pub(super) access: Arc<Access>,
    pub(super) jobs: Arc<Jobs>,
    /// The members' entry logs and missed deletions. Omitted while empty, so that builds without this field can read the snapshot.
    #[serde(default, skip_serializing_if = "Disks::is_empty")]
    pub(super) disks: Disks,
    /// `None` before [`LOG_SINCE`]. Snapshots hold it in a value of its own.
    #[serde(skip)]
    pub(super) log: Option<Arc<DeletionLog>>,
    /// The slot map. Snapshots hold it in separate pieces.
    #[serde(skip)]
    pub(super) slots: Arc<Slots>,
}

/// One replica of the metadata.
#[derive(Debug, Default)]
pub struct State {
    pub(super) view: View,
}

impl State {
    /// Creates the state before the first command.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Continues from a view, as after a restart of the process's single writer.
    #[must_use]
    pub const fn resume(view: View) -> Self {
        Self { view }
    }

    /// Returns a view of the metadata as it is now, to be published.
    #[must_use]
    pub fn view(&self) -> View {
        self.view.clone()
    }

    /// Applies one Raft log entry: an outcome for each command, in order. An entry that was applied before changes nothing.
    pub fn apply_entry(&mut self, index: u64, entry: &Entry) -> Vec<Outcome> {
        let applied = self.view.core.applied_index;
        if index <= applied {
            let refused = Outcome::Refused(Refusal::AppliedBefore { index, applied });
            return vec![refused; entry.0.len()];
        }
        self.view.core.applied_index = index;
        let commands = entry.0.iter();
        commands.map(|command| self.step(index, command)).collect()
    }

    /// Applies a Raft log entry of one command.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        let applied = self.view.core.applied_index;
        if index <= applied {
            return Outcome::Refused(Refusal::AppliedBefore { index, applied });
        }
        self.view.core.applied_index = index;
        self.step(index, command)
    }

    /// Turns this replica into the state of a new cluster, whose only member is `node` with a new Raft store. The others are
    /// forgotten.
    ///
    /// # Errors
    /// If `node` is not a member.
    pub fn force_new_cluster(
        &mut self,
        cluster: ClusterId,
        node: NodeId,
        disk: u64,
    ) -> Result<(), Refusal> {
        let core = &mut self.view.core;
        let members = Arc::clone(&core.members);
        let index = core.applied_index;
        let boot = members.get(node).ok_or(Refusal::UnknownMember)?.boot;
        Arc::make_mut(&mut core.members).set_disk(Incarnation { node, boot }, disk)?;
        for (other, record) in members.present().filter(|(other, _)| *other != node) {
            let incarnation = Incarnation {
                node: other,
                boot: record.boot,
            };
            self.node_down(index, incarnation, record.changed_index);
            self.member_leave(index, incarnation);
        }
        let core = &mut self.view.core;
        core.keep_only_reader(node);
        core.founded = core.founded.map(|found| Found { cluster, ..found });
        core.revision += 1;
        self.limit_directory();
        Ok(())
    }

    fn step(&mut self, index: u64, command: &Command) -> Outcome {
        let core = &self.view.core;
        if core.founded.is_none() {
            return match command {
                Command::Found(found) => self.found(index, *found),
                _ => Outcome::Refused(Refusal::NotFounded),
            };
        }
        let needed = command.since();
        let present = core.version;
        if needed > present {
            return Outcome::Refused(Refusal::VersionNotReached { needed, present });
        }
        let outcome = match Meaning::of(command, &self.view) {
            Meaning::Literal(command) => self.change(index, command),
            Meaning::Carried(change) => self.view.core.change_log(change),
            Meaning::Malformed => Outcome::Refused(Refusal::DirectoryBatch),
            Meaning::SetDirectoryLimit(wanted) => self.set_directory_limit(wanted),
            Meaning::ExcludeFromRestores(names) => self.view.core.exclude_from_restores(names),
            Meaning::ConfirmFilesDeleted(node) => self.view.core.confirm_files_deleted(node),
        };
        let changed = matches!(
            &outcome,
            Outcome::Applied(Done::Set | Done::Slot(_) | Done::Purge { .. })
        );
        self.view.core.revision += u64::from(changed);
        if matches!(outcome, Outcome::Applied(Done::Set)) {
            self.limit_directory();
        }
        outcome
    }

    fn limit_directory(&self) {
        if let Some(directory) = &self.view.directory {
            directory.set_bytes_max(self.view.core.directory_bytes_max());
        }
    }

    fn set_directory_limit(&mut self, wanted: Found) -> Outcome {
        let core = &mut self.view.core;
        let Some(current) = core.founded else {
            return Outcome::Refused(Refusal::NotFounded);
        };
        let is_new_limit = current.cluster == wanted.cluster
            && current.directory_bytes_max != wanted.directory_bytes_max
            && core.version.min(wanted.version) >= BRANCHES_SINCE;
        if !is_new_limit {
            return Outcome::Refused(Refusal::FoundedAlready);
        }
        core.founded = Some(Found {
            directory_bytes_max: wanted.directory_bytes_max,
            ..current
        });
        Outcome::Applied(Done::Set)
    }

    fn found(&mut self, index: u64, found: Found) -> Outcome {
        let core = &mut self.view.core;
        if found.version == 0 {
            return Outcome::Refused(Refusal::VersionNotSpoken {
                version: found.version,
            });
        }
        core.founded = Some(found);
        core.set_version(found.version, index);
        core.revision += 1;
        self.view.directory = Some(Directory::new(found.directory_bytes_max));
        Outcome::Applied(Done::Set)
    }

    fn change(&mut self, index: u64, command: &Command) -> Outcome {
        let core = &mut self.view.core;
        match command {
            Command::Found(_) => Outcome::Refused(Refusal::FoundedAlready),
            Command::MemberJoin(join) => self.member_join(index, join),
            Command::MemberStart(start) => self.member_start(index, start),
            Command::ShardStart {
                incarnation,
                shard,
                boot,
            } => self.shard_start(*incarnation, *shard, *boot),
            Command::MemberState {
                incarnation,
                from,
                to,
            } => Arc::make_mut(&mut core.members).set_state(*incarnation, *from, *to, index),
            Command::NodeDown {
                incarnation,
                changed_index,
            } => self.node_down(index, *incarnation, *changed_index),
            Command::MemberLeave { incarnation } => self.member_leave(index, *incarnation),
            Command::VersionRaise { from, to } => self.raise(index, *from, *to),
            Command::ServiceSet(set) => self.service_set(set, 0, None),
            Command::ServiceRestore {
                set,
                generation,
                restored,
            } => self.service_set(set, *generation, *restored),
            Command::ServiceRemove { service } => self.service_remove(service),
            Command::StrategySet {
                service,
                strategy,
                options,
            } => self.strategy_set(service, strategy.as_deref(), *options),
            Command::Purge {
                sharing,
                generation,
            } => self.purge(sharing, *generation, None),
            Command::DomainRestore {
                sharing,
                generation,
                keys,
            } => self.purge(sharing, *generation, Some(*keys)),
            Command::PurgeConfirm(confirm) => Arc::make_mut(&mut core.services).confirm(confirm),
            Command::LeaseLost { incarnation } => self.lease_lost(*incarnation),
            Command::TokenSet(set) => Arc::make_mut(&mut core.access).set_token(set, index),
            Command::TokenRemove { digest } => core.revoke(digest),
            Command::QuotaSet(set) if core.services.find(&set.service).is_none() => {
                Outcome::Refused(Refusal::UnknownService)
            }
            Command::QuotaSet(set) => Arc::make_mut(&mut core.access).set_quota(set, index),
            Command::PinSet(set) => self.pin_set(set),
            Command::DeletionsMissed { nodes, blocks } => core.list_missed(nodes, blocks, index),
            Command::DeletionsApplied { node, index } => core.confirm_deletions(*node, *index),
            Command::EntryLogSet { incarnation, state } => core.set_log(*incarnation, *state),
            Command::SlotChange(change) => core.change_slot(change),
            Command::SlotClaim(claim) => core.claim_slot(claim),
            Command::SlotRestore(claim) => core.restore_slot(claim),
            Command::SlotsResume { node, epoch } => core.resume_slots(*node, *epoch),
            Command::SlotsStage(stage) => {
                Arc::make_mut(&mut core.slots).stage(stage, &core.members)
            }
            Command::JobCreate(create) => self.job_create(index, create),
            Command::JobUpdate(update) => Arc::make_mut(&mut core.jobs).update(update, index),
            Command::JobCancel { id } => Arc::make_mut(&mut core.jobs).cancel(*id, index),
            Command::JobThrottle { id, bytes_s } => {
                Arc::make_mut(&mut core.jobs).throttle(*id, *bytes_s, index)
            }
            Command::Directory(batch) => self.records(&batch.0),
        }
    }

    fn member_join(&mut self, index: u64, join: &MemberJoin) -> Outcome {
        let core = &mut self.view.core;
        let version = core.version;
        let since = core.jobs.latest_unix_ms();
        let was_member = core.members.may_have_had(join.node, version);
        let outcome = Arc::make_mut(&mut core.members).join(join, version, index, since);
        if outcome == Outcome::Applied(Done::Set) {
            core.add_reader(join.node, was_member && version >= BRANCHES_SINCE, index);
        }
        outcome
    }

    fn service_remove(&mut self, service: &str) -> Outcome {
        self.service(service, |core| {
            Arc::make_mut(&mut core.access).forget_service(service);
            Arc::make_mut(&mut core.services).remove(service)
        })
    }

    fn strategy_set(
        &mut self,
        service: &str,
        strategy: Option<&str>,
        options: StrategyOptions,
    ) -> Outcome {
        Arc::make_mut(&mut self.view.core.services).set_strategy(service, strategy, options)
    }

    fn service_set(
        &mut self,
        set: &ServiceSet,
        generation: u64,
        restored: Option<KeySource>,
    ) -> Outcome {
        self.service(&set.service, |core| {
            Arc::make_mut(&mut core.services).set(set, generation, restored)
        })
    }

    fn pin_set(&mut self, set: &PinSet) -> Outcome {
        let core = &mut self.view.core;
        if core.services.keyring(&set.pin.sharing).is_none() {
            return Outcome::Refused(Refusal::UnknownService);
        }
        let services = core.services.iter();
        let sharers = services.filter(|(_, sharing, _)| **sharing == set.pin.sharing);
        let sharers = sharers.map(|(service, _, _)| service);
        Arc::make_mut(&mut core.access).set_pin(set, sharers)
    }

    fn node_down(&mut self, index: u64, incarnation: Incarnation, changed_index: u64) -> Outcome {
        let core = &mut self.view.core;
        let outcome = Arc::make_mut(&mut core.members).down(incarnation, changed_index, index);
        if outcome == Outcome::Applied(Done::Set) {
            core.record_removal(incarnation.node, None, false);
            Arc::make_mut(&mut core.slots).suspend(incarnation.node);
        }
        outcome
    }

    fn member_leave(&mut self, index: u64, incarnation: Incarnation) -> Outcome {
        let core = &mut self.view.core;
        let outcome = Arc::make_mut(&mut core.members).leave(incarnation, index);
        if outcome == Outcome::Applied(Done::Set) {
            core.retire_reader(incarnation.node);
            core.disks.forget_log(incarnation.node);
            self.close(incarnation.node);
        }
        outcome
    }

    /// Applies a change to a service, and drops the pins of its former domain if no service uses that any more.
    fn service(&mut self, name: &str, change: impl FnOnce(&mut Core) -> Outcome) -> Outcome {
        let core = &mut self.view.core;
        let former = core.services.find(name).map(|(sharing, _)| sharing.clone());
        let outcome = change(core);
        self.forget_sharing(former);
        outcome
    }

    fn job_create(&mut self, index: u64, create: &JobCreate) -> Outcome {
        let view = &self.view;
        let members = view.members().present();
        // Without these drains, the emptied members would be given slots again.
        let kept = members.filter_map(|(node, _)| view.emptied(node));
        let kept: BTreeSet<_> = kept.map(|drain| drain.id).collect();
        let core = &mut self.view.core;
        Arc::make_mut(&mut core.jobs).create(create, &core.members, &kept, index)
    }

    fn member_start(&mut self, index: u64, start: &MemberStart) -> Outcome {
        let node = start.about.node;
        // A drain of the previous incarnation carries over to this one.
        let view = &self.view;
        let drain = view.jobs().draining(node);
        let drain = drain.or_else(|| view.leaving(node));
        let drain = drain.or_else(|| view.emptied(node)).map(|job| job.id);
        let core = &mut self.view.core;
        let version = core.version;
        let since = core.jobs.latest_unix_ms();
        match Arc::make_mut(&mut core.members).start(start, version, index, since) {
            Ok(Some(ended)) => {
                if let (Some(drain), Some(record)) = (drain, core.members.get(node)) {
                    Arc::make_mut(&mut core.jobs).carry_over(drain, record.started_unix_ms);
                }
                Arc::make_mut(&mut core.services).stop_waiting_for(ended);
                core.record_removal(ended.node, None, true);
                self.close(ended.node);
                Outcome::Applied(Done::Set)
            }
            Ok(None) => Outcome::Applied(Done::Already),
            Err(outcome) => outcome,
        }
    }

    fn shard_start(
        &mut self,
        incarnation: Incarnation,
        shard: u16,
        boot: ultrakv_wire::BootId,
    ) -> Outcome {
        let members = Arc::make_mut(&mut self.view.core.members);
        match members.start_shard(incarnation, shard, boot) {
            Ok(None) => Outcome::Applied(Done::Already),
            Ok(Some(former)) => {
                let node = incarnation.node;
                if let Some(boot) = former {
                    let ended = Incarnation { node, boot };
                    self.view.core.record_removal(node, Some(boot), true);
                    Arc::make_mut(&mut self.view.core.slots).forget_shard(ended);
                }
                // The other shards hold only entries.
                if shard == 0 || self.view.core.version < BRANCHES_SINCE {
                    let opened = DirectoryIncarnation { node, shard, boot };
                    self.apply_to_directory(&[Section::Open(opened)]);
                }
                Outcome::Applied(Done::Set)
            }
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    fn raise(&mut self, index: u64, from: u16, to: u16) -> Outcome {
        let core = &mut self.view.core;
        if core.version != from {
            return Outcome::Stale(Present::Version(core.version));
        }
        // This build's own version must not affect the decision, or replicas would diverge. Decoding the entry already checked it.
        // The proposer decides how long to wait for a member that is down.
        let is_supported = core.members.present().all(|(_, record)| {
            record.versions.contains(to) || to >= BRANCHES_SINCE && !record.state.is_alive()
        });
        if from.checked_add(1) != Some(to) || !is_supported {
            return Outcome::Refused(Refusal::VersionNotSpoken { version: to });
        }
        core.set_version(to, index);
        Outcome::Applied(Done::Set)
    }

    fn purge(
        &mut self,
        sharing: &Sharing,
        generation: u64,
        restored: Option<KeySource>,
    ) -> Outcome {
        let core = &mut self.view.core;
        let members = Arc::clone(&core.members);
        let incarnations = members.present().map(|(node, record)| Incarnation {
            node,
            boot: record.boot,
        });
        let outcome =
            Arc::make_mut(&mut core.services).purge(sharing, generation, restored, incarnations);
        if outcome.is_applied() {
            // The pinned blocks can no longer be addressed.
            Arc::make_mut(&mut core.access).forget_pins(sharing);
        }
        outcome
    }

    fn lease_lost(&mut self, incarnation: Incarnation) -> Outcome {
        let services = &mut self.view.core.services;
        if !services.waits_for(incarnation) {
            return Outcome::Applied(Done::Already);
        }
        Arc::make_mut(services).stop_waiting_for(incarnation);
        Outcome::Applied(Done::Set)
    }

    fn forget_sharing(&mut self, sharing: Option<Sharing>) {
        let core = &mut self.view.core;
        if let Some(sharing) = sharing.filter(|sharing| core.services.keyring(sharing).is_none()) {
            Arc::make_mut(&mut core.access).forget_pins(&sharing);
        }
    }

    fn records(&self, batch: &[u8]) -> Outcome {
        match (directory::decode(batch), &self.view.directory) {
            (Ok(sections), Some(directory)) => {
                Outcome::Applied(Done::Directory(directory.apply(&sections)))
            }
            _ => Outcome::Refused(Refusal::DirectoryBatch),
        }
    }

    /// Removes a node from every slot and invalidates its directory records.
    fn close(&mut self, node: NodeId) {
        Arc::make_mut(&mut self.view.core.slots).forget_node(node);
        self.apply_to_directory(&[Section::Close(node)]);
    }

    fn apply_to_directory(&self, sections: &[Section]) {
        if let Some(directory) = &self.view.directory {
            directory.apply(sections);
        }
    }
}

impl Core {
    fn set_version(&mut self, version: u16, index: u64) {
        self.version = version;
        if version >= LOG_SINCE && self.log.is_none() {
            self.log = Some(Arc::new(DeletionLog::begin(index, &self.members)));
        }
    }

    fn revoke(&mut self, token: &TokenDigest) -> Outcome {
        if let Some(log) = &mut self.log
            && self.access.token(token).is_some()
        {
            Arc::make_mut(log).revoked.add(*token);
        }
        Arc::make_mut(&mut self.access).remove_token(token)
    }

    /// The directory's limit: the configured one, or a share of the members' budgets if that is more.
    pub(super) fn directory_bytes_max(&self) -> u64 {
        let configured = self.founded.map_or(0, |found| found.directory_bytes_max);
        if self.version < BRANCHES_SINCE {
            return configured;
        }
        let budgets = || self.members.present().map(|(_, it)| it.capacity.bytes_max);
        let total = budgets().fold(0, u64::saturating_add) / TOTAL_BUDGET_DIVISOR;
        let smallest = budgets().min().unwrap_or(0) / SMALLEST_BUDGET_DIVISOR;
        configured.max(total.min(smallest))
    }

    /// Whether commands could have produced this state. Used to validate untrusted input.
    pub(super) fn is_valid(&self) -> bool {
        let Some(found) = self.founded else {
            let applied_index = self.applied_index;
            return *self
                == Self {
                    applied_index,
                    ..Self::default()
                };
        };
        (1..=self.version).contains(&found.version)
            && self.members.is_valid()
            && self.services.is_valid()
            && self.access.is_valid()
            && self.jobs.is_valid()
            && self.are_disks_valid()
            && self.slots.is_valid(&self.members)
    }
}
