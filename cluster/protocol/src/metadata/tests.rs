//! Tests of each command's guarantees, and that replicas that apply the same commands agree, starting from any snapshot.

mod deletion_log;
mod deletions;
mod golden;
mod jobs;
mod logs;
mod replicas;
mod slots;

use std::assert_matches;
use std::collections::BTreeSet;

use ultrakv_base::errors;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::*;
use crate::directory::{
    BatchBuilder, Change, DirectoryKey, Form, RecordLocation, ReportOutcome, Section, Tier,
};

const VERSIONS: VersionRange = VersionRange {
    min: 1,
    max: COMMANDS_VERSION,
};

fn incarnation(node: u128, boot: u128) -> Incarnation {
    Incarnation {
        node: NodeId::from_u128(node),
        boot: BootId::from_u128(boot),
    }
}

fn join_request(node: u128, boot: u128) -> MemberJoin {
    MemberJoin {
        node: NodeId::from_u128(node),
        disk: 7,
        boot: BootId::from_u128(boot),
        name: format!("node-{node}"),
        binary: "1.2.3".to_owned(),
        versions: VERSIONS,
        addresses: Addresses::default(),
        capacity: MemberCapacity {
            shards: 2,
            bytes_max: 1 << 30,
            tokens_max: None,
        },
        zone: String::new(),
        at_unix_ms: 1_000,
    }
}

fn found() -> Command {
    Command::Found(Found {
        cluster: ClusterId(9),
        version: 1,
        directory_bytes_max: 1 << 20,
        at_unix_ms: 1,
    })
}

fn start(node: u128, boot: u128, replaces: u128) -> Command {
    let replaces = BootId::from_u128(replaces);
    Command::MemberStart(MemberStart {
        about: join_request(node, boot),
        replaces,
    })
}

fn transition(incarnation: Incarnation, from: MemberState, to: MemberState) -> Command {
    Command::member_state(incarnation, from, to)
}

fn alone(service: &str) -> Sharing {
    Sharing::Alone(service.to_owned())
}

fn service(name: &str, secret: u8) -> Command {
    let secret = Secret::from_bytes([secret; 32]);
    Command::ServiceSet(ServiceSet {
        service: name.to_owned(),
        sharing: alone(name),
        secret,
    })
}

fn confirm(service: &str, generation: u64, incarnation: Incarnation) -> Command {
    Command::PurgeConfirm(PurgeConfirm {
        sharing: alone(service),
        generation,
        incarnation,
    })
}

struct Rig {
    state: State,
    index: u64,
}

impl Rig {
    /// A cluster of `nodes` nodes in their first incarnations, all up, with the service `a`.
    fn of(nodes: u128) -> Self {
        Self::of_versions(nodes, VERSIONS)
    }

    fn of_versions(nodes: u128, versions: VersionRange) -> Self {
        let mut rig = Self {
            state: State::new(),
            index: 0,
        };
        rig.assert_applied(&found());
        rig.assert_applied(&service("a", 1));
        for node in 1..=nodes {
            let mut request = join_request(node, 1);
            request.versions = versions;
            rig.assert_applied(&Command::MemberJoin(request));
            rig.assert_applied(&transition(
                incarnation(node, 1),
                MemberState::Joining,
                MemberState::Up,
            ));
        }
        rig
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, command)
    }

    fn assert_applied(&mut self, command: &Command) {
        let outcome = self.apply(command);
        assert_eq!(outcome, Outcome::Applied(Done::Set), "{command:?}");
    }

    /// Marks an incarnation down, as when its tenure expires.
    fn mark_down(&mut self, incarnation: Incarnation) {
        let view = self.state.view();
        let changed_index = view.members().get(incarnation.node).unwrap().changed_index;
        self.assert_applied(&Command::node_down(incarnation, changed_index));
    }

    fn refused(&mut self, command: &Command) -> &'static str {
        match self.apply(command) {
            Outcome::Refused(refusal) => {
                assert!(!errors::hint(refusal.code()).is_empty());
                refusal.code()
            }
            other => panic!("{command:?}: {other:?}"),
        }
    }

    fn waiting(&self, generation: u64) -> Vec<Incarnation> {
        let view = self.state.view();
        view.services()
            .keyring(&alone("a"))
            .unwrap()
            .waiting_for(generation)
            .collect()
    }
}

fn chunks(state: &State) -> Vec<Vec<u8>> {
    let mut freeze = state.freeze().unwrap();
    std::iter::from_fn(|| freeze.next_chunk()).collect()
}

fn rebuilt(chunks: &[Vec<u8>]) -> Result<State, SnapshotError> {
    let mut rebuild = Rebuild::new();
    for chunk in chunks {
        rebuild.push(chunk)?;
    }
    rebuild.finish()
}

#[test]
fn founding_comes_first_and_only_once() {
    let mut rig = Rig {
        state: State::new(),
        index: 0,
    };
    assert_eq!(rig.refused(&service("a", 1)), "cluster_not_founded");
    rig.state = rebuilt(&chunks(&rig.state)).unwrap();
    rig.assert_applied(&found());
    assert_eq!(rig.refused(&found()), "cluster_founded_already");
    let again = rig.state.apply(rig.index, &service("a", 1));
    assert_matches!(again, Outcome::Refused(Refusal::AppliedBefore { .. }));
}

#[test]
fn member_makes_only_valid_state_transitions() {
    use MemberState::{Down, Draining, Joining, Left, Up};
    let mut rig = Rig::of(2);
    let one = incarnation(1, 1);
    assert_matches!(
        rig.apply(&transition(one, Joining, Up)),
        Outcome::Applied(Done::Already)
    );
    assert_matches!(
        rig.apply(&transition(one, Joining, Draining)),
        Outcome::Stale(Present::Member(_))
    );
    assert_eq!(rig.refused(&transition(one, Up, Left)), "member_transition");
    assert_eq!(
        rig.refused(&Command::member_leave(one)),
        "member_transition"
    );
    rig.mark_down(one);
    rig.assert_applied(&transition(one, Down, Up));
    rig.assert_applied(&transition(one, Up, Draining));
    rig.assert_applied(&Command::member_leave(one));
    assert_eq!(rig.refused(&transition(one, Left, Up)), "unknown_member");
    assert_eq!(rig.refused(&start(1, 2, 1)), "unknown_member");
    rig.assert_applied(&transition(incarnation(2, 1), Up, Draining));
    assert_eq!(
        rig.refused(&Command::member_leave(incarnation(2, 1))),
        "last_member"
    );
    rig.assert_applied(&Command::MemberJoin(join_request(1, 2)));
}

#[test]
fn new_incarnation_invalidates_the_old_one_its_shards_and_its_records() {
    let mut rig = Rig::of(1);
    let (shard_boot, shard) = (BootId::from_u128(70), 1);
    rig.assert_applied(&Command::shard_start(incarnation(1, 1), shard, shard_boot));
    assert_eq!(
        rig.refused(&Command::shard_start(incarnation(1, 1), 2, shard_boot)),
        "metadata_field"
    );
    let mut batch = BatchBuilder::new();
    let location = RecordLocation {
        slot: 3,
        key: DirectoryKey::from_u128(5),
    };
    let form = Form::new(Tier::Device, 0).unwrap();
    let changes = vec![Change::added(location, form)];
    assert!(batch.push(&Section::Report {
        boot: shard_boot,
        sequence: 1,
        changes
    }));
    let batch = Command::Directory(DirectoryBatch(batch.finish()));
    let Outcome::Applied(Done::Directory(applied)) = rig.apply(&batch) else {
        panic!("not applied");
    };
    assert_eq!(applied.outcomes, [(shard_boot, ReportOutcome::Applied)]);
    assert_eq!(rig.state.view().directory().unwrap().stats().holders, 1);

    // A start that names the wrong previous incarnation replaces nothing.
    assert_matches!(
        rig.apply(&start(1, 3, 2)),
        Outcome::Stale(Present::Member(_))
    );
    rig.assert_applied(&start(1, 2, 1));
    assert_eq!(rig.apply(&start(1, 2, 1)), Outcome::Applied(Done::Already));
    let view = rig.state.view();
    let member = view.members().get(NodeId::from_u128(1)).unwrap();
    assert_eq!(
        (member.state, member.shards.len()),
        (MemberState::Joining, 0)
    );
    assert_eq!(view.directory().unwrap().stats().holders, 0);
    assert!(
        view.members().is_present(incarnation(1, 2))
            && !view.members().is_present(incarnation(1, 1))
    );
    // Late commands of the old incarnation are refused.
    for late in [
        Command::node_down(incarnation(1, 1), 0),
        Command::shard_start(incarnation(1, 1), 0, shard_boot),
        transition(incarnation(1, 1), MemberState::Up, MemberState::Draining),
    ] {
        assert_eq!(rig.refused(&late), "other_life");
    }
}

#[test]
fn purge_waits_until_each_incarnation_confirms_loses_its_lease_or_ends() {
    let mut rig = Rig::of(4);
    let before = rig.state.view();
    let purge = Command::Purge {
        sharing: alone("a"),
        generation: 0,
    };
    let Outcome::Applied(Done::Purge {
        generation: 1,
        waiting,
    }) = rig.apply(&purge)
    else {
        panic!("not purged");
    };
    assert_eq!(
        waiting,
        [
            incarnation(1, 1),
            incarnation(2, 1),
            incarnation(3, 1),
            incarnation(4, 1)
        ]
    );
    // Sent twice, it does not purge twice.
    assert_eq!(rig.apply(&purge), Outcome::Stale(Present::Generation(1)));
    let after = rig.state.view();
    let domain = |view: &View| view.services().find("a").unwrap().1.effective(b"");
    assert!(domain(&before) != domain(&after));

    rig.assert_applied(&confirm("a", 1, incarnation(1, 1)));
    rig.assert_applied(&start(2, 2, 1));
    rig.assert_applied(&Command::lease_lost(incarnation(3, 1)));
    assert_eq!(rig.waiting(1), [incarnation(4, 1)]);
    // A second purge waits for every member again, including one that confirms only the first.
    let purge = Command::Purge {
        sharing: alone("a"),
        generation: 1,
    };
    assert!(rig.apply(&purge).is_applied());
    rig.assert_applied(&confirm("a", 1, incarnation(4, 1)));
    assert!(rig.waiting(1).is_empty());
    assert_eq!(
        rig.waiting(2),
        [
            incarnation(1, 1),
            incarnation(2, 2),
            incarnation(3, 1),
            incarnation(4, 1)
        ]
    );
    let early = rig.apply(&confirm("a", 3, incarnation(4, 1)));
    assert_eq!(early, Outcome::Stale(Present::Generation(2)));
    // A node that left may still serve until its lease ends.
    rig.mark_down(incarnation(4, 1));
    rig.assert_applied(&Command::member_leave(incarnation(4, 1)));
    assert!(rig.waiting(2).contains(&incarnation(4, 1)));
}

#[test]
fn a_secret_is_kept_while_a_service_uses_it_and_is_never_shown() {
    let mut rig = Rig::of(1);
    let domain = |rig: &Rig| {
        rig.state
            .view()
            .services()
            .find("a")
            .map(|(_, keys)| keys.effective(b""))
    };
    let first = domain(&rig).unwrap();
    assert_eq!(
        rig.apply(&service("a", 99)),
        Outcome::Applied(Done::Already)
    );
    assert!(domain(&rig) == Some(first));
    let shown = format!("{:?} {:?}", rig.state.view(), service("a", 0xab));
    assert!(
        shown.contains("redacted") && !shown.contains("171, 171"),
        "{shown}"
    );
    assert!(serde_json::to_string(&service("a", 1)).is_err());
    rig.assert_applied(&Command::ServiceRemove {
        service: "a".to_owned(),
    });
    assert!(domain(&rig).is_none());
    rig.assert_applied(&service("a", 99));
    assert!(domain(&rig) != Some(first));
}

#[test]
fn record_updates_are_compare_and_set() {
    let mut rig = Rig::of(1);
    let digest = TokenDigest([4; 32]);
    let token = |replaces| {
        let scopes = BTreeSet::from(["a:read".to_owned()]);
        let name = "ci".to_owned();
        Command::TokenSet(TokenSet {
            digest,
            name,
            scopes,
            expires_unix_ms: Some(5),
            replaces,
        })
    };
    rig.assert_applied(&token(None));
    let written = rig.index;
    let Outcome::Stale(Present::Token(Some(present))) = rig.apply(&token(None)) else {
        panic!("not stale");
    };
    assert_eq!(present.written_index, written);
    rig.assert_applied(&token(Some(written)));
    rig.assert_applied(&Command::TokenRemove { digest });
    assert_eq!(
        rig.apply(&token(Some(written))),
        Outcome::Stale(Present::Token(None))
    );

    let quota = |service: &str, replaces| {
        let quota = Some(QuotaRecord {
            bytes_max: Some(1),
            ..QuotaRecord::default()
        });
        Command::QuotaSet(QuotaSet {
            service: service.to_owned(),
            quota,
            replaces,
        })
    };
    assert_eq!(rig.refused(&quota("b", None)), "unknown_service");
    rig.assert_applied(&quota("a", None));
    assert_matches!(
        rig.apply(&quota("a", None)),
        Outcome::Stale(Present::Quota(Some(_)))
    );

    let pin = PinKey {
        sharing: alone("a"),
        key: [1; 32],
    };
    rig.assert_applied(&Command::PinSet(PinSet {
        pin: pin.clone(),
        bytes: Some(10),
        at_unix_ms: 1,
    }));
    assert!(rig.state.view().access().pin(&pin).is_some());
    assert!(
        rig.apply(&Command::Purge {
            sharing: alone("a"),
            generation: 0
        })
        .is_applied()
    );
    assert!(
        rig.state.view().access().pin(&pin).is_none(),
        "a purged block is not pinned"
    );
}

#[test]
fn version_is_raised_only_when_every_member_supports_it() {
    let mut rig = Rig::of(1);
    let next = COMMANDS_VERSION + 1;
    for version in 1..COMMANDS_VERSION {
        let (from, to) = (version, version + 1);
        rig.assert_applied(&Command::VersionRaise { from, to });
    }
    let raise = Command::VersionRaise {
        from: COMMANDS_VERSION,
        to: next,
    };
    assert_eq!(rig.refused(&raise), "cluster_version_not_spoken");
    let mut wide = join_request(1, 2);
    wide.versions.max = next;
    let replaces = BootId::from_u128(1);
    rig.assert_applied(&Command::MemberStart(MemberStart {
        about: wide,
        replaces,
    }));
    rig.assert_applied(&raise);
    assert_eq!(rig.apply(&raise), Outcome::Stale(Present::Version(next)));
    // The old binary is not let in again.
    assert_eq!(rig.refused(&start(1, 3, 2)), "cluster_version_not_spoken");
    assert_eq!(
        rig.refused(&Command::MemberJoin(join_request(2, 1))),
        "cluster_version_not_spoken"
    );
}

#[test]
fn a_newer_command_waits_for_the_version_that_it_came_with() {
    let mut rig = Rig::of(1);
    let order = Command::StrategySet {
        service: "a".to_owned(),
        strategy: Some("lru".to_owned()),
        options: ultrakv_config::StrategyOptions::default(),
    };
    assert_eq!(rig.refused(&order), "cluster_version_not_reached");
    rig.assert_applied(&Command::VersionRaise { from: 1, to: 2 });
    rig.assert_applied(&order);
}

#[test]
fn an_entry_of_a_newer_build_stops_the_reader_and_control_commands_go_first() {
    let mut builder = EntryBuilder::new();
    let batch = Command::Directory(DirectoryBatch(BatchBuilder::new().finish()));
    assert!(builder.push(&batch) && builder.push(&found()) && builder.push(&service("a", 1)));
    let (mut bytes, order) = builder.finish();
    assert_eq!(order, [1, 2, 0]);
    assert_eq!(
        Entry::decode(&bytes).unwrap().0,
        [found(), service("a", 1), batch]
    );
    let (found, known) = (COMMANDS_VERSION + 1, COMMANDS_VERSION);
    bytes[2..4].copy_from_slice(&found.to_le_bytes());
    let newer = Entry::decode(&bytes).unwrap_err();
    assert_eq!(newer, EntryDecodeError::Newer { found, known });
    assert_eq!(newer.code(), "entry_newer");
    // A command that raises the version needs the version that it raises to.
    let mut builder = EntryBuilder::new();
    assert!(builder.push(&Command::VersionRaise {
        from: known,
        to: found
    }));
    let (mut bytes, _) = builder.finish();
    assert_eq!(Entry::decode(&bytes), Err(newer));
    bytes[2..4].copy_from_slice(&known.to_le_bytes());
    assert_eq!(Entry::decode(&bytes).unwrap_err().code(), "entry_damaged");
}

#[test]
fn services_without_a_strategy_keep_the_older_encoding() {
    let services = Rig::of(1).state.view().services().clone();
    let bytes = rmp_serde::to_vec(&services).unwrap();
    assert_eq!(bytes[0], 0x92, "an array of two");
    let again: Services = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(again, services);
}

#[test]
fn options_come_and_go_with_their_strategy_in_the_log_and_in_snapshots() {
    let mut rig = Rig::of(1);
    rig.assert_applied(&Command::VersionRaise { from: 1, to: 2 });
    for (strategy, bits, kept) in [
        (Some("lru"), Some(8), Some(8)),
        (Some("lru"), None, None),
        (Some("lru"), Some(4), Some(4)),
        (None, Some(4), None),
    ] {
        let order = Command::StrategySet {
            service: "a".to_owned(),
            strategy: strategy.map(str::to_owned),
            options: ultrakv_config::StrategyOptions {
                bits,
                ..Default::default()
            },
        };
        let mut builder = EntryBuilder::new();
        assert!(builder.push(&order));
        rig.assert_applied(&Entry::decode(&builder.finish().0).unwrap().0[0]);
        let bytes = rmp_serde::to_vec(rig.state.view().services()).unwrap();
        let read: Services = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!(
            (read.strategy("a"), read.options("a").bits),
            (strategy, kept)
        );
    }
}

#[test]
fn an_entry_takes_one_full_directory_batch_and_not_two() {
    let full = Command::Directory(DirectoryBatch(vec![7; crate::directory::BATCH_BYTES_MAX]));
    let mut builder = EntryBuilder::new();
    assert!(builder.push(&full) && !builder.push(&full));
    let (bytes, _) = builder.finish();
    assert!(bytes.len() <= ENTRY_BYTES_MAX);
    assert_eq!(Entry::decode(&bytes).unwrap().0.len(), 1);
    let more = Command::Directory(DirectoryBatch(vec![7; ENTRY_BYTES_MAX]));
    assert!(!EntryBuilder::new().push(&more));
}
