//! Simulates the log of deletions: the real metadata, and members with a model of a disk and of a memory folder.
//!
//! Members stop, crash, are forgotten and return. Two things must hold: no store of a member
//! that has replayed has a deleted block, and a store that returns in time loses no other.

use std::collections::BTreeMap;

use ultrakv_actors::BootId;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_cluster::metadata::{
    ABSENCE_MAX_DAYS, Backlog, Cursor, MemberStores, StoreKind, key_prefix, unnamed_salt, user_of,
};
use ultrakv_cluster::metadata::{
    Command, Keyring, MemberState, Rebuild, Secret, ServiceSet, Sharing, State, View,
};
use ultrakv_cluster::{Incarnation, NodeId};

use super::table;
use crate::rng::Rng;

const STEPS: usize = 1_500;
const MEMBERS: u128 = 4;
const SERVICES: [&str; 2] = ["first", "second"];
const USERS: [&str; 3] = ["ann", "bob", "eve"];
const BLOCKS_OF_A_USER: u64 = 4;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Block {
    service: &'static str,
    user: &'static str,
    number: u64,
}

impl Block {
    fn address(self) -> BlockAddress {
        let hash = xxhash_rust::xxh3::xxh3_128(format!("{self:?}").as_bytes()).to_le_bytes();
        let mut key = [0; 32];
        key.as_chunks_mut().0.fill(hash);
        let key = BlockKey::from_bytes(key);
        BlockAddress { key, run: key }
    }

    fn is_in(self, backlog: &Backlog, view: &View) -> bool {
        let Some(keyring) = keyring(view, self.service) else {
            return false;
        };
        let domain = keyring.tag(keyring.generation);
        let prefix = key_prefix(&self.address().key);
        let user = Some(user_of(self.user));
        backlog.is_unknown
            || backlog.cleared.contains(&domain)
            || backlog.blocks.values().any(|keys| keys.contains(&prefix))
            || backlog.erasures.iter().any(|it| it.user_in(domain) == user)
    }
}

fn keyring<'a>(view: &'a View, service: &str) -> Option<&'a Keyring> {
    Some(view.services().find(service)?.1)
}

#[derive(Default)]
struct Folder {
    /// Whether each block has been deleted since it was stored.
    blocks: BTreeMap<Block, bool>,
    cursor: Option<Cursor>,
    /// Whether a replay may cost blocks that were not deleted.
    may_lose: bool,
}

impl Folder {
    /// Returns an error if a deleted block remains, or another is lost.
    fn replay(&mut self, view: &View, node: NodeId, store: StoreKind) -> Result<(), String> {
        let after = view.replay_after(node, self.cursor);
        let until = view.deletions_due(node);
        let backlog = after.map(|after| view.backlog(node, store, after, until));
        let is_gone = |block: &Block| backlog.as_ref().is_none_or(|it| block.is_in(it, view));
        for (block, is_deleted) in &self.blocks {
            if *is_deleted && !is_gone(block) {
                return Err(format!("{block:?} returns on {node}"));
            }
            if !is_deleted && is_gone(block) && !self.may_lose {
                return Err(format!("{block:?} is lost on {node}"));
            }
        }
        self.blocks.retain(|block, _| !is_gone(block));
        self.may_lose = false;
        Ok(())
    }
}

struct Member {
    incarnation: Incarnation,
    is_running: bool,
    /// The time at which it was forgotten, until it has joined again.
    left_unix_ms: Option<u64>,
    memory: Folder,
    /// Its files. They keep deleted blocks until the member confirms.
    disk: Folder,
}

struct Simulation {
    rng: Rng,
    state: State,
    members: Vec<Member>,
    now_unix_ms: u64,
}

/// Runs one seed.
///
/// # Errors
/// A description of the first violation.
pub fn run(seed: u64) -> Result<(), String> {
    let mut simulation = Simulation::new(seed);
    for step in 0..STEPS {
        let outcome = simulation.step();
        outcome.map_err(|what| format!("deletions, seed {seed}, step {step}: {what}"))?;
    }
    Ok(())
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut this = Self {
            rng: Rng::new(seed),
            state: State::new(),
            members: Vec::new(),
            now_unix_ms: 0,
        };
        this.commit([table::found()]);
        for (service, byte) in SERVICES.into_iter().zip(1..) {
            this.commit([Command::ServiceSet(ServiceSet {
                service: service.to_owned(),
                sharing: Sharing::Alone(service.to_owned()),
                secret: Secret::generate([byte; 32]),
            })]);
        }
        for number in 1..=MEMBERS {
            let incarnation = Incarnation {
                node: NodeId::from_u128(number),
                boot: BootId::from_u128(number),
            };
            this.commit([table::join(incarnation)]);
            this.members.push(Member {
                incarnation,
                is_running: true,
                left_unix_ms: None,
                memory: Folder::default(),
                disk: Folder {
                    cursor: this.state.view().cursor(incarnation.node, 0),
                    ..Folder::default()
                },
            });
        }
        this
    }

    fn commit(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            let index = self.state.view().applied_index() + 1;
            self.state.apply(index, &command);
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let block = Block {
            service: self.rng.pick(&SERVICES).ok_or("no service")?,
            user: self.rng.pick(&USERS).ok_or("no user")?,
            number: self.rng.below(BLOCKS_OF_A_USER),
        };
        let action = self.rng.below(100);
        if action < 30 {
            return self.delete(action, block);
        }
        // The member acts outside the list, so that it can use the rest.
        let index = self.rng.below(MEMBERS.try_into().unwrap_or(1));
        let mut member = self.members.remove(index.try_into().unwrap_or(0));
        let outcome = self.act(action, &mut member, block);
        self.members.push(member);
        outcome
    }

    fn act(&mut self, action: u64, member: &mut Member, block: Block) -> Result<(), String> {
        match (action, member.is_running) {
            (..75, true) => {
                member.memory.blocks.insert(block, false);
                member.disk.blocks.insert(block, false);
            }
            (75..85, true) => self.confirm(member),
            (85..95, true) => self.stop(member, action < 88),
            (..40, false) => return self.start(member),
            (40..45, false) => self.forget(member),
            (95..98, _) => {
                self.commit(self.state.view().expire_former_members(self.now_unix_ms));
                self.now_unix_ms += 3 * DAY_MS;
            }
            (98, _) => return self.pass_through_snapshot(),
            _ => {}
        }
        Ok(())
    }

    /// Deletes a block, its user or its service.
    fn delete(&mut self, action: u64, block: Block) -> Result<(), String> {
        let view = self.state.view();
        let keyring = keyring(&view, block.service).ok_or("no keyring")?;
        let domain = keyring.tag(keyring.generation);
        let covers = |other: &Block| match action {
            0 => other.service == block.service,
            1..4 => (other.service, other.user) == (block.service, block.user),
            _ => *other == block,
        };
        let mut absent = view.deletion_readers();
        let mut slow = Vec::new();
        for member in &mut self.members {
            let node = member.incarnation.node;
            for folder in [&mut member.memory, &mut member.disk] {
                let covered = folder.blocks.iter_mut().filter(|(block, _)| covers(block));
                covered.for_each(|(_, is_deleted)| *is_deleted = true);
            }
            if !member.is_running {
                continue;
            }
            absent.retain(|other| *other != node);
            member.memory.blocks.retain(|block, _| !covers(block));
            if action < 4 {
                continue;
            }
            if self.rng.below(8) == 0 {
                slow.push(node);
            } else {
                member.disk.blocks.remove(&block);
            }
        }
        let addresses = [block.address()];
        match action {
            0 => self.commit([Command::record_clearing(domain)]),
            1..4 => self.commit(
                view.record_erasure(keyring, block.user, unnamed_salt, 0)
                    .commands,
            ),
            _ => {
                self.commit(Command::record_deletion(
                    domain,
                    &addresses,
                    &absent,
                    StoreKind::Any,
                ));
                self.commit(Command::record_deletion(
                    domain,
                    &addresses,
                    &slow,
                    StoreKind::DiskFiles,
                ));
            }
        }
        Ok(())
    }

    fn confirm(&mut self, member: &mut Member) {
        let view = self.state.view();
        let node = member.incarnation.node;
        let index = view.deletions_due(node);
        member.disk.blocks.retain(|_, is_deleted| !*is_deleted);
        // The disk may be too full for its cursor.
        if self.rng.below(4) > 0 {
            member.disk.cursor = view.cursor(node, index);
        }
        let stores = MemberStores {
            has_memory_folder: true,
            ..MemberStores::default()
        };
        self.commit(view.publish_stores(member.incarnation, stores));
        self.commit([Command::DeletionsApplied { node, index }]);
    }

    fn stop(&mut self, member: &mut Member, is_crash: bool) {
        let view = self.state.view();
        let node = member.incarnation.node;
        let due = view.deletions_due(node);
        member.is_running = false;
        member.memory.cursor = view.cursor(node, due);
        if is_crash {
            member.memory.blocks.clear();
        }
        // What was stored again after a record that is not confirmed yet.
        member.disk.may_lose = due > view.deletions_applied(node);
        member.memory.may_lose = view.missed_deletions(node).is_some();
        let changed_index = view.members().get(node).map_or(0, |it| it.changed_index);
        self.commit([Command::node_down(member.incarnation, changed_index)]);
    }

    fn forget(&mut self, member: &mut Member) {
        self.commit([Command::member_leave(member.incarnation)]);
        let view = self.state.view();
        let record = view.members().get(member.incarnation.node);
        if record.is_some_and(|record| record.state == MemberState::Left) {
            member.left_unix_ms.get_or_insert(self.now_unix_ms);
        }
    }

    fn start(&mut self, member: &mut Member) -> Result<(), String> {
        let replaces = member.incarnation.boot;
        let node = member.incarnation.node;
        member.incarnation.boot = BootId::from_u128(self.rng.next_u64().into());
        member.is_running = true;
        let Some(left_unix_ms) = member.left_unix_ms.take() else {
            self.commit([table::start(member.incarnation, replaces)]);
            return self.replay(member, node);
        };
        let is_reader = self.state.view().deletion_readers().contains(&node);
        let is_late = self.now_unix_ms - left_unix_ms >= ABSENCE_MAX_DAYS * DAY_MS;
        if is_late || member.disk.may_lose && !is_reader {
            member.memory.may_lose = true;
            member.disk.may_lose = true;
        }
        self.commit([table::join(member.incarnation)]);
        self.replay(member, node)
    }

    fn replay(&self, member: &mut Member, node: NodeId) -> Result<(), String> {
        let view = self.state.view();
        member.memory.replay(&view, node, StoreKind::Any)?;
        member.disk.replay(&view, node, StoreKind::DiskFiles)?;
        let position = view.replay_after(node, member.disk.cursor);
        member.disk.cursor = view.cursor(node, position.unwrap_or(view.deletions_due(node)));
        Ok(())
    }

    fn pass_through_snapshot(&mut self) -> Result<(), String> {
        let mut freeze = self.state.freeze().map_err(|error| error.to_string())?;
        let mut rebuild = Rebuild::new();
        while let Some(chunk) = freeze.next_chunk() {
            rebuild.push(&chunk).map_err(|error| error.to_string())?;
        }
        self.state = rebuild.finish().map_err(|error| error.to_string())?;
        Ok(())
    }
}
