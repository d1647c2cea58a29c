//! The cluster's members: their incarnations, their states, and the details that each node registered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::command::{MemberJoin, MemberStart};
use super::outcome::{Bound, Done, FieldName, Outcome, Present, Refusal};
use super::{BLOCK_MEMBERS_SINCE, is_name, is_text};

/// Maximum member records, including those of members that have left.
pub const MEMBERS_MAX: usize = 1_024;
/// Maximum shards per node.
pub const SHARDS_MAX: u16 = 256;

/// A member's addresses, each `host:port`, or empty if the member does not listen there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The member's address for Raft, control and mesh messages, over QUIC.
    pub control: String,
    /// The member's address for block transfers, over TCP.
    pub bulk: String,
    /// The address of the member's main HTTP listener, for redirects and for operators.
    #[serde(rename = "door")]
    pub http: String,
}

/// The cluster versions at which a binary can be a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest version at which it may be admitted.
    pub min: u16,
    /// The newest command version that the binary understands.
    pub max: u16,
}

impl VersionRange {
    /// Whether `version` is in the range.
    #[must_use]
    pub const fn contains(self, version: u16) -> bool {
        self.min <= version && version <= self.max
    }
}

/// A member's capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCapacity {
    /// The number of the member's shards that take entries; 0 for a block member.
    pub shards: u16,
    /// The member's cache budget in bytes, over all shards.
    pub bytes_max: u64,
    /// The member's cache budget in tokens, over all shards; `None` if only bytes are limited.
    pub tokens_max: Option<u64>,
}

impl MemberCapacity {
    /// Whether this is a *block member*, which has no vote and no slots. The others are *full members*.
    #[must_use]
    pub const fn is_blocks_only(&self) -> bool {
        self.shards == 0
    }

    /// Whether the member may register this shard. A block member registers its shards too, for the directory.
    const fn allows_shard(&self, shard: u16) -> bool {
        shard < self.shards || self.is_blocks_only() && shard < SHARDS_MAX
    }
}

/// The lifecycle state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The member is registered, but not yet given anything to serve.
    Joining,
    /// The member serves its slots.
    Up,
    /// The member still serves while its slots are moved away.
    Draining,
    /// The member's tenure expired, and other members serve its slots.
    Down,
    /// The node is no longer a member. Its record is kept to refuse an incarnation that does not know it has left.
    Left,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joining => "joining",
            Self::Up => "up",
            Self::Draining => "draining",
            Self::Down => "down",
            Self::Left => "left",
        })
    }
}

impl MemberState {
    /// Whether a member in this state may be given something to hold.
    #[must_use]
    pub const fn is_alive(self) -> bool {
        matches!(self, Self::Joining | Self::Up | Self::Draining)
    }

    /// Whether a state command may move from this state to `to`. `Down` and `Left` are entered only by their own commands.
    const fn may_change_to(self, to: Self) -> bool {
        matches!(
            (self, to),
            (Self::Joining | Self::Draining | Self::Down, Self::Up)
                | (Self::Up | Self::Down, Self::Draining)
        )
    }
}

/// One member, as the cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The id of the member's Raft store, which forms its Raft id with the node's id: a node that lost its disk is a new voter.
    pub disk: u64,
    /// The member's current incarnation, or its last one if it is down or has left.
    pub boot: BootId,
    /// The member's configured name.
    pub name: String,
    /// The version of the member's binary.
    pub binary: String,
    /// The versions of metadata commands that the member's binary understands.
    pub versions: VersionRange,
    /// The member's network addresses.
    pub addresses: Addresses,
    /// The member's capacity.
    pub capacity: MemberCapacity,
    /// The member's failure zone; empty if it has no label.
    pub zone: String,
    /// The member's lifecycle state.
    pub state: MemberState,
    /// The current incarnation of each shard that registered during the node's current incarnation.
    pub shards: BTreeMap<u16, BootId>,
    /// The start time of the member's current incarnation, in Unix ms by its own clock, raised to be later than every earlier job.
    pub started_unix_ms: u64,
    /// The log index of the member's last change of state.
    pub changed_index: u64,
}

/// Every member by its id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members(BTreeMap<NodeId, MemberRecord>);

impl Members {
    /// Returns the member with this id.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&MemberRecord> {
        self.0.get(&node)
    }

    /// Every member, including those that have left, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        self.0.iter().map(|(node, record)| (*node, record))
    }

    /// Every member that did not leave, by id.
    pub fn present(&self) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        self.iter()
            .filter(|(_, record)| record.state != MemberState::Left)
    }

    /// The present members that may vote and hold entries.
    pub fn full(&self) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        self.present()
            .filter(|(_, record)| !record.capacity.is_blocks_only())
    }

    /// The present members that hold only blocks.
    pub fn blocks_only(&self) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        self.present()
            .filter(|(_, record)| record.capacity.is_blocks_only())
    }

    /// Whether a node is or was a block member.
    #[must_use]
    pub fn is_blocks_only(&self, node: NodeId) -> bool {
        self.get(node)
            .is_some_and(|record| record.capacity.is_blocks_only())
    }

    /// The other present members that can hold all that `node` does.
    pub fn successors(&self, node: NodeId) -> impl Iterator<Item = &MemberRecord> {
        let has_only_blocks = self.is_blocks_only(node);
        let others = self.present().filter(move |(other, _)| *other != node);
        others
            .map(|(_, record)| record)
            .filter(move |record| has_only_blocks || !record.capacity.is_blocks_only())
    }

    /// Whether a node may have been a member. A full table drops the records of those that left.
    pub(super) fn may_have_had(&self, node: NodeId, version: u16) -> bool {
        self.0.contains_key(&node) || version >= BLOCK_MEMBERS_SINCE && self.0.len() == MEMBERS_MAX
    }

    /// Whether this is a member's current incarnation.
    #[must_use]
    pub fn is_present(&self, incarnation: Incarnation) -> bool {
        let record = self.get(incarnation.node);
        record.is_some_and(|record| {
            record.boot == incarnation.boot && record.state != MemberState::Left
        })
    }

    /// Whether a node is a member that is joining, up or draining.
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|record| record.state.is_alive())
    }

    /// Whether this is the current incarnation of a *shard* whose member is joining, up or draining.
    #[must_use]
    pub(crate) fn is_alive_shard(&self, shard: Incarnation) -> bool {
        self.is_alive(shard.node) && self.has_shard(shard)
    }

    /// Whether this is the current incarnation of a shard. Its member may be down.
    pub(super) fn has_shard(&self, shard: Incarnation) -> bool {
        let record = self.get(shard.node);
        record.is_some_and(|record| record.shards.values().any(|boot| *boot == shard.boot))
    }

    /// Whether every member record is one that commands could have made.
    pub(super) fn is_valid(&self) -> bool {
        let valid = |record: &MemberRecord| {
            validate_texts(
                &record.name,
                &record.binary,
                &record.addresses,
                &record.zone,
            )
            .is_ok()
                && record.capacity.shards <= SHARDS_MAX
                && record
                    .shards
                    .keys()
                    .all(|shard| record.capacity.allows_shard(*shard))
                && record.shards.values().collect::<BTreeSet<_>>().len() == record.shards.len()
                && (record.state != MemberState::Left || record.shards.is_empty())
                && record.versions.min <= record.versions.max
        };
        self.0.len() <= MEMBERS_MAX && self.0.values().all(valid)
    }

    /// Adds a new member, or one that left and rejoins.
    pub(super) fn join(
        &mut self,
        join: &MemberJoin,
        version: u16,
        index: u64,
        since_unix_ms: u64,
    ) -> Outcome {
        if let Err(refusal) = validate_join(join, version) {
            return Outcome::Refused(refusal);
        }
        if let Some(existing) = self
            .get(join.node)
            .filter(|existing| existing.state != MemberState::Left)
        {
            // The same boot id and disk mean a duplicate command. Anything else is a different node with this id.
            let same = existing.boot == join.boot && existing.disk == join.disk;
            return if same {
                Outcome::Applied(Done::Already)
            } else {
                Outcome::Refused(Refusal::MemberThere)
            };
        }
        if !self.0.contains_key(&join.node) && !self.ensure_capacity() {
            let what = Bound::Members;
            let max = to_u64(MEMBERS_MAX);
            return Outcome::Refused(Refusal::Full { what, max });
        }
        let record = MemberRecord {
            disk: join.disk,
            boot: join.boot,
            name: join.name.clone(),
            binary: join.binary.clone(),
            versions: join.versions,
            addresses: join.addresses.clone(),
            capacity: join.capacity,
            zone: join.zone.clone(),
            state: MemberState::Joining,
            shards: BTreeMap::new(),
            started_unix_ms: join.at_unix_ms.max(since_unix_ms.saturating_add(1)),
            changed_index: index,
        };
        self.0.insert(join.node, record);
        Outcome::Applied(Done::Set)
    }

    /// Evicts the member that left first if the table is full. Returns whether there is capacity for another.
    fn ensure_capacity(&mut self) -> bool {
        if self.0.len() < MEMBERS_MAX {
            return true;
        }
        let left = self
            .iter()
            .filter(|(_, record)| record.state == MemberState::Left);
        let oldest = left.min_by_key(|(node, record)| (record.changed_index, *node));
        let oldest = oldest.map(|(node, _)| node);
        oldest.is_some_and(|node| self.0.remove(&node).is_some())
    }

    /// Registers a member's next incarnation. Returns the one that ended, or `None` if the new one was already registered.
    pub(super) fn start(
        &mut self,
        start: &MemberStart,
        version: u16,
        index: u64,
        since_unix_ms: u64,
    ) -> Result<Option<Incarnation>, Outcome> {
        let about = &start.about;
        validate_join(about, version).map_err(Outcome::Refused)?;
        let record = self.0.get_mut(&about.node);
        let record = record.ok_or(Outcome::Refused(Refusal::UnknownMember))?;
        if record.state == MemberState::Left {
            return Err(Outcome::Refused(Refusal::UnknownMember));
        }
        if record.boot == about.boot {
            return Ok(None);
        }
        if record.boot != start.replaces {
            return Err(Outcome::Stale(Present::Member(Box::new(record.clone()))));
        }
        // Its entries and its vote would be stranded.
        if about.capacity.is_blocks_only() && !record.capacity.is_blocks_only() {
            return Err(Outcome::Refused(Refusal::Field {
                field: FieldName::Shard,
            }));
        }
        let ended = Incarnation {
            node: about.node,
            boot: record.boot,
        };
        record.disk = about.disk;
        record.boot = about.boot;
        record.name.clone_from(&about.name);
        record.binary.clone_from(&about.binary);
        record.versions = about.versions;
        record.addresses = about.addresses.clone();
        record.capacity = about.capacity;
        record.zone.clone_from(&about.zone);
        record.shards.clear();
        record.started_unix_ms = about.at_unix_ms.max(since_unix_ms.saturating_add(1));
        record.changed_index = index;
        // The new incarnation holds nothing yet. A draining member keeps draining.
        if record.state != MemberState::Draining {
            record.state = MemberState::Joining;
        }
        Ok(Some(ended))
    }

    /// Registers a shard's next incarnation. Returns its previous one, if any, or `None` if the new one was already registered.
    pub(super) fn start_shard(
        &mut self,
        incarnation: Incarnation,
        shard: u16,
        boot: BootId,
    ) -> Result<Option<Option<BootId>>, Refusal> {
        let record = self.current_record_mut(incarnation)?;
        // An incarnation shared by two shards would end twice.
        let is_taken = |(other, theirs): (&u16, &BootId)| *other != shard && *theirs == boot;
        if !record.capacity.allows_shard(shard) || record.shards.iter().any(is_taken) {
            return Err(Refusal::Field {
                field: FieldName::Shard,
            });
        }
        let former = record.shards.insert(shard, boot);
        Ok((former != Some(boot)).then_some(former))
    }

    pub(super) fn set_disk(&mut self, incarnation: Incarnation, disk: u64) -> Result<(), Refusal> {
        self.current_record_mut(incarnation)
            .map(|record| record.disk = disk)
    }

    /// Returns the member's record if this is its current incarnation.
    fn current_record_mut(
        &mut self,
        incarnation: Incarnation,
    ) -> Result<&mut MemberRecord, Refusal> {
        let record = self
            .0
            .get_mut(&incarnation.node)
            .ok_or(Refusal::UnknownMember)?;
        match record.state {
            MemberState::Left => Err(Refusal::UnknownMember),
            _ if record.boot != incarnation.boot => Err(Refusal::OtherIncarnation),
            _ => Ok(record),
        }
    }

    /// Moves a member from one state to another.
    pub(super) fn set_state(
        &mut self,
        incarnation: Incarnation,
        from: MemberState,
        to: MemberState,
        index: u64,
    ) -> Outcome {
        let record = match self.current_record_mut(incarnation) {
            Ok(record) => record,
            Err(refusal) => return Outcome::Refused(refusal),
        };
        if record.state == to {
            return Outcome::Applied(Done::Already);
        }
        if record.state != from {
            return Outcome::Stale(Present::Member(Box::new(record.clone())));
        }
        if !from.may_change_to(to) {
            return Outcome::Refused(Refusal::Transition { from, to });
        }
        record.state = to;
        record.changed_index = index;
        Outcome::Applied(Done::Set)
    }

    /// Marks an incarnation down because its tenure expired.
    pub(super) fn down(
        &mut self,
        incarnation: Incarnation,
        changed_index: u64,
        index: u64,
    ) -> Outcome {
        match self.current_record_mut(incarnation) {
            Ok(record) if record.state == MemberState::Down => Outcome::Applied(Done::Already),
            Ok(record) if record.changed_index != changed_index => {
                Outcome::Stale(Present::Member(Box::new(record.clone())))
            }
            Ok(record) => {
                record.state = MemberState::Down;
                record.changed_index = index;
                Outcome::Applied(Done::Set)
            }
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    /// Marks a member as having left.
    pub(super) fn leave(&mut self, incarnation: Incarnation, index: u64) -> Outcome {
        let existing = self.get(incarnation.node);
        if existing.is_some_and(|existing| {
            existing.state == MemberState::Left && existing.boot == incarnation.boot
        }) {
            return Outcome::Applied(Done::Already);
        }
        let is_last = self.successors(incarnation.node).next().is_none();
        let record = match self.current_record_mut(incarnation) {
            Ok(record) => record,
            Err(refusal) => return Outcome::Refused(refusal),
        };
        if is_last {
            return Outcome::Refused(Refusal::LastMember);
        }
        if record.state == MemberState::Up {
            let from = record.state;
            let to = MemberState::Left;
            return Outcome::Refused(Refusal::Transition { from, to });
        }
        record.state = MemberState::Left;
        record.shards.clear();
        record.changed_index = index;
        Outcome::Applied(Done::Set)
    }
}

fn validate_texts(
    name: &str,
    binary: &str,
    addresses: &Addresses,
    zone: &str,
) -> Result<(), Refusal> {
    let Addresses {
        control,
        bulk,
        http,
    } = addresses;
    let checks = [
        (is_name(name), FieldName::Name),
        (is_name(binary), FieldName::Version),
        (
            is_text(control) && is_text(bulk) && is_text(http),
            FieldName::Address,
        ),
        (is_text(zone), FieldName::Zone),
    ];
    let wrong = checks.into_iter().find(|(ok, _)| !ok);
    wrong.map_or(Ok(()), |(_, field)| Err(Refusal::Field { field }))
}

/// Validates a node's description of itself.
fn validate_join(about: &MemberJoin, version: u16) -> Result<(), Refusal> {
    validate_texts(&about.name, &about.binary, &about.addresses, &about.zone)?;
    let is_too_early = about.capacity.is_blocks_only() && version < BLOCK_MEMBERS_SINCE;
    if is_too_early || about.capacity.shards > SHARDS_MAX {
        return Err(Refusal::Field {
            field: FieldName::Shard,
        });
    }
    if !about.versions.contains(version) {
        return Err(Refusal::VersionNotSpoken { version });
    }
    Ok(())
}
