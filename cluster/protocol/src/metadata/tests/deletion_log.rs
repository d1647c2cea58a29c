//! Tests of the log of deletions. The simulator checks what stores replay; these check its limits and its bytes.

use crate::metadata::Since;
use std::collections::BTreeMap;

use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::DomainTag;

use super::super::change::Change;
use super::super::*;
use super::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn address(number: u64) -> BlockAddress {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_be_bytes());
    let key = BlockKey::from_bytes(key);
    BlockAddress { key, run: key }
}

fn with_folder() -> MemberStores {
    MemberStores {
        disk: Some(DiskState::Whole),
        has_memory_folder: true,
        settings: BTreeMap::from([("cluster.copies".to_owned(), "3".to_owned())]),
    }
}

impl Rig {
    /// With the services `a` and `b`, whose salts name them.
    fn with_log(members: u128) -> Self {
        let mut rig = Self::before_log(members);
        rig.begin_log();
        rig
    }

    /// As [`Self::with_log`], at the last version without the log.
    fn before_log(members: u128) -> Self {
        let versions = VersionRange {
            min: 1,
            max: LOG_SINCE,
        };
        let mut rig = Self::of_versions(members, versions);
        rig.assert_applied(&Command::ServiceRemove {
            service: "a".to_owned(),
        });
        for (name, byte) in [("a", 1), ("b", 2)] {
            rig.assert_applied(&Command::ServiceSet(ServiceSet {
                service: name.to_owned(),
                sharing: alone(name),
                secret: Secret::generate([byte; 32]),
            }));
        }
        for from in 1..LOG_SINCE - 1 {
            rig.assert_applied(&Command::VersionRaise { from, to: from + 1 });
        }
        rig
    }

    fn begin_log(&mut self) {
        self.assert_applied(&Command::VersionRaise {
            from: LOG_SINCE - 1,
            to: LOG_SINCE,
        });
    }

    fn commit(&mut self, commands: impl IntoIterator<Item = Command>) {
        commands.into_iter().for_each(|it| self.assert_applied(&it));
    }

    fn keyring(&self, service: &str) -> Keyring {
        self.state
            .view()
            .services()
            .find(service)
            .unwrap()
            .1
            .clone()
    }

    fn domain(&self, service: &str) -> DomainTag {
        let keyring = self.keyring(service);
        keyring.tag(keyring.generation)
    }

    fn deletion(
        &self,
        service: &str,
        numbers: std::ops::Range<u64>,
        missed_by: &[NodeId],
    ) -> Vec<Command> {
        let addresses = Vec::from_iter(numbers.map(address));
        Command::record_deletion(self.domain(service), &addresses, missed_by, StoreKind::Any)
    }

    fn erasure(&self, service: &str, salt: &str, at_unix_ms: u64) -> Vec<Command> {
        let view = self.state.view();
        view.record_erasure(&self.keyring(service), salt, unnamed_salt, at_unix_ms)
            .commands
    }

    fn backlog(&self, number: u128) -> Backlog {
        let (view, node) = (self.state.view(), node(number));
        let after = view.deletions_applied(node);
        view.backlog(node, StoreKind::Any, after, view.deletions_due(node))
    }

    fn confirm(&mut self, number: u128) {
        let index = self.state.view().deletions_due(node(number));
        let node = node(number);
        self.assert_applied(&Command::DeletionsApplied { node, index });
    }

    fn forget(&mut self, number: u128) {
        self.mark_down(incarnation(number, 1));
        self.assert_applied(&Command::member_leave(incarnation(number, 1)));
    }
}

#[test]
fn a_change_waits_for_its_version_and_older_builds_stop_at_it() {
    let clearing = Command::from(Change::Clear(DomainTag([1; 16])));
    assert_eq!(Rig::of(1).refused(&clearing), "cluster_version_not_reached");
    assert!(clearing.is_control());
    assert_eq!(clearing.readable_since(), LOG_SINCE);
    let Command::Directory(DirectoryBatch(mut bytes)) = clearing else {
        unreachable!()
    };
    bytes.pop();
    let cut = Command::Directory(DirectoryBatch(bytes));
    assert_eq!(
        Rig::with_log(1).apply(&cut),
        Outcome::Refused(Refusal::DirectoryBatch)
    );
}

#[test]
fn a_store_from_before_the_log_replays_its_list_and_then_the_log() {
    let mut rig = Rig::before_log(2);
    let cleared = rig.domain("b");
    let erasure = Erasure::new(user_of("ann"), Some(rig.domain("a")));
    rig.assert_applied(&Command::DeletionsMissed {
        nodes: vec![node(2)],
        blocks: vec![
            DeletedBlock::from(&address(1)),
            DeletedBlock::from(&erasure),
            DeletedBlock::from(&Erasure::clearing(cleared)),
        ],
    });
    rig.begin_log();
    rig.commit(rig.deletion("a", 2..3, &[node(2)]));

    let view = rig.state.view();
    let after = view.replay_after(node(2), None).unwrap();
    let until = view.deletions_due(node(2));
    let expected = Backlog {
        blocks: BTreeMap::from([
            (None, vec![key_prefix(&address(1).key)]),
            (Some(rig.domain("a")), vec![key_prefix(&address(2).key)]),
        ]),
        erasures: vec![erasure],
        lacks_namespaces: true,
        cleared: BTreeSet::from([cleared]),
        ..Backlog::default()
    };
    assert_eq!(
        view.backlog(node(2), StoreKind::Any, after, until),
        expected
    );
    assert_eq!(rig.backlog(1), Backlog::default());
    rig.confirm(2);
    assert_eq!(rig.backlog(2), Backlog::default());
}

#[test]
fn a_member_that_was_forgotten_before_the_log_keeps_no_block() {
    let mut rig = Rig::before_log(2);
    rig.forget(2);
    rig.begin_log();
    let mut join = join_request(2, 2);
    join.versions.max = LOG_SINCE;
    rig.assert_applied(&Command::MemberJoin(join));
    assert_eq!(rig.state.view().replay_after(node(2), None), None);
    assert!(rig.backlog(2).is_unknown);
}

#[test]
fn a_record_is_kept_once_until_all_its_readers_have_applied_it() {
    let mut rig = Rig::with_log(3);
    rig.commit(rig.deletion("a", 0..3_000, &[node(2), node(3)]));
    assert_eq!(rig.backlog(1), Backlog::default());
    for reader in [2, 3] {
        assert_eq!(rig.state.view().logged_blocks(), 3_000);
        assert_eq!(
            rig.backlog(reader).blocks[&Some(rig.domain("a"))].len(),
            3_000
        );
        rig.confirm(reader);
    }
    assert_eq!(rig.state.view().logged_blocks(), 0);
}

#[test]
fn an_overflow_costs_only_the_service_with_the_most_and_only_its_readers() {
    let mut rig = Rig::with_log(3);
    rig.commit(rig.deletion("b", 0..10, &[node(2), node(3)]));
    let many = rig.deletion("a", 0..2_048, &[node(2)]);
    let mut logged = 0;
    while rig.state.view().overflowed_domains(node(2)).is_empty() {
        logged = rig.state.view().logged_blocks();
        rig.commit(many.clone());
    }
    assert!(logged > 5_000_000);
    let backlog = rig.backlog(2);
    assert_eq!(backlog.overflowed, BTreeSet::from([rig.domain("a")]));
    assert_eq!(backlog.blocks, rig.backlog(3).blocks);
    assert!(!backlog.is_unknown && rig.backlog(3).overflowed.is_empty());
    rig.confirm(2);
    assert!(rig.state.view().overflowed_domains(node(2)).is_empty());
}

#[test]
fn an_overflow_reaches_a_reader_whose_last_record_came_before_it() {
    let mut rig = Rig::with_log(3);
    rig.commit(rig.deletion("a", 0..10, &[node(2), node(3)]));
    let many = rig.deletion("a", 0..2_048, &[node(2)]);
    while rig.state.view().overflowed_domains(node(2)).is_empty() {
        rig.commit(many.clone());
    }
    assert_eq!(rig.backlog(3).overflowed, BTreeSet::from([rig.domain("a")]));
}

#[test]
fn an_erasure_is_still_scrubbed_once_its_service_is_gone() {
    let mut rig = Rig::with_log(1);
    rig.commit(rig.erasure("a", "ann", 1));
    assert!(!rig.backlog(1).lacks_namespaces);
    let service = "a".to_owned();
    rig.assert_applied(&Command::ServiceRemove { service });
    assert!(rig.backlog(1).lacks_namespaces);
}

#[test]
fn an_erasure_is_one_record_that_finds_its_user_in_a_backup_of_any_generation() {
    let mut rig = Rig::with_log(1);
    let first = rig.keyring("a").key_source();
    for generation in 0..120 {
        let sharing = alone("a");
        assert!(
            rig.apply(&Command::Purge {
                sharing,
                generation
            })
            .is_applied()
        );
    }
    for at_unix_ms in [9, 7] {
        let commands = rig.erasure("a", "ann-secret", at_unix_ms);
        assert_eq!(commands.len(), 1);
        rig.commit(commands);
    }
    let view = rig.state.view();
    let users = view.user_erasures().unwrap();
    assert_eq!(users.len(), 1);
    let entries = ErasedName::Entries(first.effective(b"ann-secret").entry_name());
    let names_since = |unix_ms| {
        users
            .names_since(first.secret, first, Since::UnixMs(unix_ms))
            .0
    };
    assert!(names_since(9).contains(&entries));
    assert!(names_since(10).is_empty());
    let snapshot = chunks(&rig.state).concat();
    assert!(!snapshot.windows(10).any(|bytes| bytes == b"ann-secret"));
}

#[test]
fn a_backups_marks_order_erasures_whatever_their_times() {
    let mut rig = Rig::with_log(1);
    let keys = rig.keyring("a").key_source();
    rig.commit(rig.erasure("a", "before", 9_000));
    rig.commit(rig.erasure("a", "both", 9_000));
    let marks = rig
        .state
        .view()
        .user_erasures()
        .unwrap()
        .marks(keys.secret, 0);
    rig.commit(rig.erasure("a", "both", 1));
    rig.commit(rig.erasure("a", "after", 1));
    let view = rig.state.view();
    let users = view.user_erasures().unwrap();
    let (names, is_complete) = users.names_since(keys.secret, keys, Since::Marks(&marks));
    let is_excluded = |salt: &str| {
        names.contains(&ErasedName::Entries(
            keys.effective(salt.as_bytes()).entry_name(),
        ))
    };
    assert_eq!(
        ["before", "both", "after"].map(is_excluded),
        [false, true, true]
    );
    assert!(is_complete);
}

#[test]
fn too_many_erasures_cost_only_their_service() {
    let mut rig = Rig::with_log(2);
    rig.commit(rig.erasure("b", "bob", 1));
    let mut users = 0;
    while rig.state.view().overflowed_domains(node(2)).is_empty() {
        users += 1;
        rig.commit(rig.erasure("a", &format!("{users:01024}"), users));
        rig.confirm(1);
    }
    let view = rig.state.view();
    assert_eq!(
        view.overflowed_domains(node(2)),
        BTreeSet::from([Some(rig.domain("a"))])
    );
    assert!(view.overflowed_domains(node(1)).is_empty());
    let is_complete = |service, since| {
        let keys = rig.keyring(service).key_source();
        let users = view.user_erasures().unwrap();
        users.names_since(keys.secret, keys, Since::UnixMs(since)).1
    };
    assert!(is_complete("b", 0) && !is_complete("a", 256) && is_complete("a", 257));
}

#[test]
fn a_forgotten_member_with_files_is_a_reader_for_a_week() {
    let mut rig = Rig::with_log(4);
    let view = rig.state.view();
    rig.commit(view.publish_stores(incarnation(2, 1), with_folder()));
    rig.commit(view.publish_stores(incarnation(3, 1), MemberStores::default()));
    let cursor = view.cursor(node(2), 0);
    (2..=4).for_each(|number| rig.forget(number));
    assert_eq!(rig.state.view().unerased_members(), [2, 4].map(node));
    // An operator says that its files are deleted. If that is wrong, it must still not lose them.
    let (node_4, index) = (node(4), 0);
    rig.assert_applied(&Command::DeletionsApplied {
        node: node_4,
        index,
    });
    assert_eq!(rig.state.view().unerased_members(), [node(2)]);
    assert_eq!(rig.state.view().deletion_readers(), [1, 2, 4].map(node));

    rig.commit(rig.deletion("a", 0..1, &[node(2)]));
    rig.commit(rig.state.view().expire_former_members(DAY_MS));
    let view = rig.state.view();
    assert_eq!(view.expire_former_members(8 * DAY_MS - 1), None);
    assert!(view.replay_after(node(2), cursor).is_some());
    rig.commit(view.expire_former_members(8 * DAY_MS));
    assert_eq!(rig.state.view().logged_blocks(), 0);
    rig.assert_applied(&Command::MemberJoin(join_request(2, 2)));
    let view = rig.state.view();
    assert_eq!(
        [cursor, None].map(|it| view.replay_after(node(2), it)),
        [None; 2]
    );
}

#[test]
fn a_new_cluster_knows_only_the_survivors_cursor_and_all_revoked_tokens() {
    let mut rig = Rig::with_log(2);
    let (revoked, unknown) = (TokenDigest([1; 32]), TokenDigest([2; 32]));
    rig.assert_applied(&Command::TokenSet(TokenSet {
        digest: revoked,
        name: "token".to_owned(),
        scopes: BTreeSet::new(),
        expires_unix_ms: None,
        replaces: None,
    }));
    rig.assert_applied(&Command::TokenRemove { digest: revoked });
    let cursors = [1, 2].map(|number| rig.state.view().cursor(node(number), 0));
    rig.state
        .force_new_cluster(ClusterId(10), node(1), 8)
        .unwrap();
    rig.assert_applied(&Command::MemberJoin(join_request(2, 2)));
    let view = rig.state.view();
    assert!(view.replay_after(node(1), cursors[0]).is_some());
    assert_eq!(view.replay_after(node(2), cursors[1]), None);
    let tokens = view.revoked_tokens().unwrap();
    assert!(tokens.contains(&revoked, ClusterId(77)) && tokens.contains(&unknown, ClusterId(9)));
    assert!(!tokens.contains(&unknown, ClusterId(77)));
}

#[test]
fn changes_the_log_and_cursors_keep_their_golden_bytes() {
    let mut rig = Rig::with_log(2);
    rig.forget(2);
    let view = rig.state.view();
    let mut commands = rig.deletion("a", 1..3, &[node(2)]);
    commands.push(Command::record_clearing(rig.domain("b")));
    commands.extend(rig.erasure("a", "ann", 5));
    commands.extend(view.publish_stores(incarnation(1, 1), with_folder()));
    commands.extend(view.expire_former_members(6));
    let mut entry = EntryBuilder::new();
    assert!(commands.iter().all(|command| entry.push(command)));
    let (entry, _) = entry.finish();
    assert_eq!(entry, include_bytes!("../../../golden/commands-v11"));
    rig.commit(Entry::decode(&entry).unwrap().0);

    let snapshot = chunks(&rig.state);
    assert_eq!(
        snapshot[0],
        include_bytes!("../../../golden/deletion-log-v1")
    );
    let view = rebuilt(&snapshot).unwrap().view();
    assert_eq!(view.core, rig.state.view().core);
    let cursor = rmp_serde::to_vec(&view.cursor(node(1), 7)).unwrap();
    assert_eq!(cursor, include_bytes!("../../../golden/cursor-v1"));
}
