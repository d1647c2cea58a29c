//! Tests of a cluster of one over a real node.

pub(crate) mod members;
mod upgrades;

use crate::storage::Folders;
use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::{Deadline, Node, NodePlan};
use ultrakv_cache::{
    BlockAddress, BlockHeader, BlockKind, BlockLayout, Budget, Dtype, KeyInputs, KeySpace, Pin,
    Quota,
};

use super::*;

const LAYOUT: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::F32,
    layers: 1,
    kv_heads: 1,
    head_size: 8,
};
const BLOCK_TOKENS: u32 = 4;
/// The deadline of an operation that a test stalls until it times out. The steps before the stall fit in it, even on a busy machine.
const SOON: Duration = Duration::from_secs(2);

struct Fixture {
    node: Node,
    cluster: ClusterHandle,
}

impl Fixture {
    /// Starts a node with two separate services and two in a share group.
    async fn start() -> Self {
        Self::with(BTreeMap::new()).await
    }

    /// As [`Self::start`], with quotas for some services in the settings.
    async fn with(quotas: BTreeMap<String, Quota>) -> Self {
        let mut plan = NodePlan::host(Budget::of_bytes(4 << 20), 4096, 2);
        plan.restarts.restarts_max = 1000;
        plan.restarts.backoff_ms_max = 2;
        let node = Node::start(plan).await.unwrap();
        let group = Some("team".to_owned());
        let services = [("a", None), ("b", None), ("c", group.clone()), ("d", group)];
        let plan = ClusterPlan {
            node_name: "one".to_owned(),
            version: "1.2.3".to_owned(),
            services: services
                .map(|(name, group)| (name.to_owned(), group))
                .into(),
            storages: BTreeMap::new(),
            quotas,
            member: None,
            reports: None,
        };
        let cluster = ClusterHandle::start(plan, Folders::default(), &node)
            .await
            .unwrap();
        Self { node, cluster }
    }

    fn deadline(&self) -> Deadline {
        self.cluster.clock().deadline(Duration::from_secs(60))
    }

    /// Returns the chain of a fixed prompt in this service's domain.
    fn chain(&self, service: &str, salt: Option<&str>) -> Vec<BlockAddress> {
        let inputs = KeyInputs {
            weights: [1; 32],
            adapter: [0; 32],
            rope: [2; 32],
            layout: LAYOUT,
            block_tokens: BLOCK_TOKENS,
        };
        let domain = self.cluster.services().domain(service, salt).unwrap();
        KeySpace::new(&domain, &inputs).chain(&(0..80).collect::<Vec<u32>>())
    }

    async fn store(&self, service: &str, salt: Option<&str>) {
        let domain = self.cluster.services().domain(service, salt).unwrap();
        let mut parent = None;
        for address in self.chain(service, salt) {
            let payload = Bytes::from(vec![7; 256]);
            let put = BlockPut {
                address,
                parent,
                depth: 0,
                header: BlockHeader::seal(LAYOUT, BLOCK_TOKENS, &address.key, &payload),
                payload,
                pin: Pin::None,
                ttl_ms: None,
            };
            self.cluster
                .blocks()
                .store(&domain, put, block::Ack::One, self.deadline())
                .await
                .unwrap();
            parent = Some(address.key);
        }
    }

    async fn held(&self, service: &str, salt: Option<&str>) -> usize {
        let domain = self.cluster.services().domain(service, salt).unwrap();
        let chain = self.chain(service, salt);
        let held = self
            .cluster
            .blocks()
            .match_prefix(&domain, &chain, self.deadline());
        held.await.unwrap()
    }
}

#[tokio::test]
async fn equal_prompts_of_two_services_share_blocks_only_in_one_share_group() {
    let fixture = Fixture::start().await;
    assert_ne!(fixture.chain("a", None), fixture.chain("b", None));
    assert_eq!(fixture.chain("c", None), fixture.chain("d", None));
    assert_ne!(fixture.chain("a", None), fixture.chain("c", None));

    fixture.store("a", None).await;
    fixture.store("c", None).await;
    let expected = [("a", 20), ("b", 0), ("c", 20), ("d", 20)];
    for (service, blocks) in expected {
        assert_eq!(fixture.held(service, None).await, blocks, "{service}");
        assert_eq!(
            fixture.held(service, Some("salt")).await,
            0,
            "{service} with a salt"
        );
    }
}

#[tokio::test]
async fn a_service_cannot_read_another_ones_blocks_even_with_their_keys() {
    let fixture = Fixture::start().await;
    fixture.store("a", None).await;
    let thief = fixture.cluster.services().domain("b", None).unwrap();
    let stolen = fixture.chain("a", None);
    let found = fixture
        .cluster
        .blocks()
        .read(block::ReadRequest::named(
            &thief,
            &stolen,
            fixture.deadline(),
        ))
        .all()
        .await
        .unwrap();
    assert!(found.iter().all(Option::is_none));
}

#[tokio::test]
async fn purge_empties_only_its_share_group() {
    let fixture = Fixture::start().await;
    for (service, salt) in [("a", None), ("c", None), ("d", Some("salt"))] {
        fixture.store(service, salt).await;
    }
    let old = fixture.cluster.services().domain("c", None).unwrap();
    let entry = |domain| {
        let value = Bytes::from_static(b"value");
        let options = EntryOptions::cached(None);
        fixture
            .cluster
            .entries()
            .put(domain, b"key", value, options, fixture.deadline())
    };
    entry(&old).await.unwrap();

    let report = fixture
        .cluster
        .admin()
        .purge("c", fixture.deadline())
        .await
        .unwrap();
    assert_eq!(
        (report.generation, report.blocks, report.entries),
        (1, 40, 1)
    );
    assert_eq!(report.shares, "share group team");
    for (service, salt, blocks) in [
        ("a", None, 20),
        ("c", None, 0),
        ("d", None, 0),
        ("d", Some("salt"), 0),
    ] {
        assert_eq!(fixture.held(service, salt).await, blocks, "{service}");
    }
    assert_eq!(entry(&old).await, Err(EntryError::DomainPurged));
    let new = fixture.cluster.services().domain("d", None).unwrap();
    assert_ne!(new, old);
    assert_eq!(
        fixture
            .cluster
            .entries()
            .get(&new, b"key", fixture.deadline())
            .await,
        Ok(None)
    );
    fixture.store("d", None).await;
    assert_eq!(fixture.held("c", None).await, 20);
    assert_eq!(
        fixture
            .cluster
            .admin()
            .purge("d", fixture.deadline())
            .await
            .unwrap()
            .generation,
        2
    );
}

#[tokio::test]
async fn unknown_service_is_an_error() {
    let fixture = Fixture::start().await;
    let error = fixture
        .cluster
        .services()
        .domain("nobody", None)
        .unwrap_err();
    assert_eq!(error.code(), "unknown_service");
    let error = fixture
        .cluster
        .admin()
        .purge("nobody", fixture.deadline())
        .await
        .unwrap_err();
    assert_eq!(error.code(), "unknown_service");
    assert_eq!(fixture.cluster.services().names(), ["a", "b", "c", "d"]);
}

#[tokio::test]
async fn a_purge_that_is_not_confirmed_in_time_still_hides_the_blocks_and_can_be_repeated() {
    let fixture = Fixture::start().await;
    fixture.store("a", None).await;
    let stall = fixture.node.cache().stall_shard(0).await.unwrap();
    let soon = fixture.cluster.clock().deadline(SOON);
    let error = fixture.cluster.admin().purge("a", soon).await.unwrap_err();
    let waiting = vec![fixture.cluster.node_id()];
    assert_eq!(error, PurgeError::Unconfirmed { waiting });
    drop(stall);
    assert_eq!(
        fixture
            .cluster
            .admin()
            .purge("a", fixture.deadline())
            .await
            .unwrap()
            .generation,
        2
    );
    assert_eq!(fixture.held("a", None).await, 0);
    fixture
        .cluster
        .admin()
        .purge("a", fixture.deadline())
        .await
        .unwrap();
    let arenas: u32 = fixture
        .cluster
        .cache()
        .stats(fixture.deadline())
        .await
        .unwrap()
        .iter()
        .map(|shard| shard.arenas)
        .sum();
    assert_eq!(arenas, 0);
}

#[tokio::test]
async fn slots_do_not_wait_for_a_purge_that_a_stuck_shard_holds_up() {
    let fixture = Fixture::start().await;
    fixture.store("a", None).await;
    let stall = fixture.node.cache().stall_shard(0).await.unwrap();
    let soon = fixture.cluster.clock().deadline(SOON);
    let error = fixture.cluster.admin().purge("a", soon).await.unwrap_err();
    assert_eq!(error.code(), "purge_unconfirmed");
    let local = &fixture.cluster.admin().local;
    let purge_index = local.consensus.applied_index();
    // The replicas still get the current slot states.
    let mut published_index = fixture.cluster.admin().stores.published_index.subscribe();
    published_index
        .wait_for(|published_index| *published_index >= purge_index)
        .await
        .unwrap();
    assert!(
        !fixture.cluster.admin().purges.are_finished(),
        "the purge is not over"
    );
    drop(stall);
    fixture
        .cluster
        .admin()
        .purge("a", fixture.deadline())
        .await
        .unwrap();
    assert_eq!(fixture.held("a", None).await, 0);
}

#[tokio::test]
async fn domains_and_generations_outlive_the_membership_actor() {
    let fixture = Fixture::start().await;
    fixture
        .cluster
        .admin()
        .purge("a", fixture.deadline())
        .await
        .unwrap();
    fixture.store("a", None).await;
    let before = fixture.cluster.services().domain("a", None).unwrap();
    for path in ["node/cluster/membership", "node/cluster"] {
        let restarts = |tree: &[ActorInfo]| {
            let actor = tree.iter().find(|actor| actor.path == path);
            actor.map_or(0, |actor| actor.restarts)
        };
        let then = restarts(&fixture.node.tree());
        assert!(fixture.node.kill(path));
        let back = fixture.node.wait_for_tree(|tree| {
            restarts(tree) > then && tree.iter().all(|actor| actor.status == ActorState::Running)
        });
        tokio::time::timeout(Duration::from_secs(60), back)
            .await
            .unwrap();
        assert_eq!(fixture.cluster.services().domain("a", None), Ok(before));
        assert_eq!(fixture.held("a", None).await, 20);
    }
    assert_eq!(
        fixture
            .cluster
            .admin()
            .purge("a", fixture.deadline())
            .await
            .unwrap()
            .generation,
        2
    );
}

#[tokio::test]
async fn purges_race_with_the_membership_actors_deaths_and_never_hang() {
    let fixture = Fixture::start().await;
    for round in 0..20_u64 {
        fixture.store("a", None).await;
        let purge = fixture.cluster.admin().purge("a", fixture.deadline());
        let kill = async {
            for _ in 0..round {
                tokio::task::yield_now().await;
            }
            fixture.node.kill("node/cluster/membership")
        };
        let (purged, _) = tokio::join!(purge, kill);
        purged.unwrap();
        let back = fixture.node.wait_for_tree(|tree| {
            let member = tree
                .iter()
                .find(|actor| actor.path == "node/cluster/membership");
            member.is_some_and(|actor| actor.restarts == round + 1)
        });
        tokio::time::timeout(Duration::from_secs(60), back)
            .await
            .unwrap();
        fixture
            .cluster
            .admin()
            .purge("a", fixture.deadline())
            .await
            .unwrap();
        assert_eq!(fixture.held("a", None).await, 0);
    }
}

#[tokio::test]
async fn the_status_of_one_node_is_complete_and_holds_no_secret() {
    let fixture = Fixture::start().await;
    let status = fixture.cluster.admin().status();
    assert_eq!(status.slots_owned, 16_384);
    assert_eq!(status.members.len(), 1);
    assert_eq!(status.members[0].version, "1.2.3");
    assert_eq!(status.members[0].capacity.bytes_max, 4 << 20);
    assert!(status.quorum.held && !status.failover.promised && !status.persistence.durable);
    assert_eq!(status.boot_id, fixture.node.boot_id());
    let names: BTreeMap<_, _> = status
        .services
        .iter()
        .map(|service| (service.name.as_str(), service.shares.as_str()))
        .collect();
    assert_eq!(names["a"], "service a");
    assert_eq!(names["d"], "share group team");

    assert!(
        fixture
            .cluster
            .admin()
            .readiness()
            .iter()
            .all(|check| check.ok)
    );
    let tree = fixture.cluster.admin().actors();
    let paths: Vec<_> = tree.iter().map(|actor| actor.path.as_str()).collect();
    assert!(paths.contains(&"node/cluster/membership") && paths.contains(&"node/cache/shard-1"));
}

#[tokio::test]
async fn a_stopped_node_is_not_ready() {
    let fixture = Fixture::start().await;
    assert!(fixture.node.stop(fixture.deadline()).await);
    assert!(
        fixture
            .cluster
            .admin()
            .readiness()
            .iter()
            .any(|check| !check.ok)
    );
}

impl Fixture {
    async fn entry_put(&self, key: &[u8], value: &'static [u8]) -> Result<u64, EntryError> {
        let domain = self.cluster.services().domain("a", None).unwrap();
        let (value, options) = (Bytes::from_static(value), EntryOptions::kept(None));
        let put = self
            .cluster
            .entries()
            .put(&domain, key, value, options, self.deadline());
        put.await
    }

    async fn entry_get(&self, key: &[u8]) -> Option<Bytes> {
        let domain = self.cluster.services().domain("a", None).unwrap();
        // A request waits only a few seconds for its slot, and a restarted shard claims thousands.
        let deadline = self.deadline();
        loop {
            match self.cluster.entries().get(&domain, key, deadline).await {
                Err(EntryError::Unavailable) if !deadline.passed(self.cluster.clock().now()) => {}
                found => return found.unwrap().map(|found| found.value),
            }
        }
    }
}

#[tokio::test]
async fn a_shard_that_died_serves_entries_again_and_never_gives_a_version_twice() {
    let fixture = Fixture::start().await;
    let names: Vec<[u8; 1]> = (0..20).map(|number| [number]).collect();
    let mut before = Vec::new();
    for name in &names {
        before.push(fixture.entry_put(name, b"before").await.unwrap());
    }
    assert!(fixture.node.kill("node/cache/shard-0"));
    let back = fixture.node.wait_for_tree(|tree| {
        tree.iter().any(|actor| actor.restarts > 0)
            && tree.iter().all(|actor| actor.status == ActorState::Running)
    });
    tokio::time::timeout(Duration::from_secs(60), back)
        .await
        .unwrap();
    let mut lost = 0;
    for (name, before) in names.iter().zip(before) {
        let found = fixture.entry_get(name).await;
        lost += usize::from(found.is_none());
        assert!(found.is_none_or(|value| *value == *b"before"));
        assert!(fixture.entry_put(name, b"after").await.unwrap() > before);
        assert_eq!(
            fixture.entry_get(name).await.as_deref(),
            Some(&b"after"[..])
        );
    }
    assert!(
        (1..20).contains(&lost),
        "the other shard kept its entries: {lost} lost"
    );
}

#[tokio::test]
async fn a_deadline_leaves_a_write_in_doubt_only_if_it_was_sent() {
    let fixture = Fixture::start().await;
    let stalls = [
        fixture.node.cache().stall_shard(0).await.unwrap(),
        fixture.node.cache().stall_shard(1).await.unwrap(),
    ];
    let domain = fixture.cluster.services().domain("a", None).unwrap();
    let soon = fixture.cluster.clock().deadline(SOON);
    let put = || {
        let options = EntryOptions::kept(None);
        fixture
            .cluster
            .entries()
            .put(&domain, b"key", Bytes::new(), options, soon)
    };
    let late = RequestError::Deadline;
    let (got, unknown) = tokio::join!(fixture.cluster.entries().get(&domain, b"key", soon), put());
    assert_eq!(got, Err(EntryError::Request(late)));
    assert_eq!(unknown, Err(EntryError::OutcomeUnknown(late)));
    // A write whose deadline had already passed is not sent, and its error shows that.
    assert_eq!(put().await, Err(EntryError::Request(late)));
    drop(stalls);
    let reports = fixture
        .cluster
        .cache()
        .stats(fixture.deadline())
        .await
        .unwrap();
    assert!(reports.iter().all(|report| report.permits_used == 0));
}

#[tokio::test]
async fn a_second_cluster_on_one_node_is_refused() {
    let fixture = Fixture::start().await;
    let plan = ClusterPlan {
        node_name: "two".to_owned(),
        version: String::new(),
        services: BTreeMap::new(),
        storages: BTreeMap::new(),
        quotas: [].into(),
        member: None,
        reports: None,
    };
    let error = ClusterHandle::start(plan, Folders::default(), &fixture.node)
        .await
        .unwrap_err();
    assert_matches!(error, ClusterStartError::Occupied);
}

#[tokio::test]
async fn service_at_its_quota_evicts_its_own_data_and_a_committed_quota_overrides_the_settings() {
    const PAGE: u64 = 4096;
    let quota = Quota {
        bytes_max: 60 * PAGE,
        tokens_max: None,
        policy: None,
    };
    let fixture = Fixture::with([("a".to_owned(), quota)].into()).await;
    assert_eq!(
        fixture.cluster.admin().quota_parts(),
        1,
        "a node of two shards"
    );
    fixture.store("b", None).await;
    let uses = async || {
        fixture
            .cluster
            .admin()
            .service_uses(fixture.deadline())
            .await
            .unwrap()
    };
    for salt in 0..20 {
        fixture.store("a", Some(&salt.to_string())).await;
        let uses = uses().await;
        assert_eq!(uses[0].services, ["a"]);
        assert!(uses[0].block_bytes <= 60 * PAGE, "{uses:?}");
        assert_eq!(
            (uses[0].bytes_max, uses[1].bytes_max),
            (Some(60 * PAGE), None)
        );
    }
    assert!(uses().await[0].blocks > 20);
    assert_eq!(fixture.held("b", None).await, 20, "nobody else paid");
    let record = QuotaRecord {
        bytes_max: Some(10 * PAGE),
        ..QuotaRecord::default()
    };
    let set = fixture
        .cluster
        .admin()
        .quota_set("a", Some(record), fixture.deadline());
    set.await.unwrap();
    while uses().await[0].block_bytes > 10 * PAGE {
        tokio::task::yield_now().await;
    }
    assert_eq!(uses().await[0].bytes_max, Some(10 * PAGE));
}

#[tokio::test]
async fn node_whose_consensus_stopped_reports_a_fatal_error() {
    let fixture = Fixture::start().await;
    let consensus = &fixture.cluster.admin().local.consensus;
    assert!(!consensus.append_unreadable_entry().await);
    let failed = tokio::time::timeout(Duration::from_secs(120), fixture.cluster.failed());
    let error = failed.await.expect("it says so by itself");
    assert_eq!(error.code(), "control_fatal");
    assert!(error.to_string().contains("version 65535"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_that_lost_its_disk_joins_its_cluster_again() {
    let mut cluster = members::Members::start(3).await;
    let ids = |cluster: &members::Members| {
        let members = cluster.members.iter();
        let views = members.map(|member| member.cluster.admin().local.consensus.view());
        views.map(|view| view.cluster()).collect::<Vec<_>>()
    };
    let before = ids(&cluster);
    assert!(before[0].is_some());
    cluster.found_again(0).await;
    cluster.settled().await;
    assert_eq!(ids(&cluster), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_to_leave_does_so_though_it_started_again_on_the_way() {
    let mut cluster = members::Members::start(3).await;
    let first = cluster.members[0].cluster.clone();
    let third = cluster.members[2].cluster.node_id();
    let drain = first.admin().drain(third, true, None, cluster.deadline());
    let drain = drain.await.unwrap();
    cluster.found_again(2).await;
    let is_there = || {
        first
            .admin()
            .layout()
            .nodes
            .iter()
            .any(|node| node.node_id == third)
    };
    let is_done = || first.admin().job(drain.id).unwrap().state == JobState::Done;
    members::until("its job is done", is_done).await;
    assert!(!is_there());
}

#[tokio::test]
async fn a_scan_returns_each_name_of_batches_and_commits_once() {
    let fixture = Fixture::start().await;
    let services = fixture.cluster.services();
    let domain = services.domain("a", None).unwrap();
    let router = fixture.cluster.entries();
    let options = EntryOptions::kept(None);
    let (mut names, mut calls, mut steps) = (Vec::<Bytes>::new(), Vec::new(), Vec::new());
    for number in 0..150 {
        let spread = Bytes::from(format!("{number}"));
        let name = Bytes::from(format!("{{tag}}{number}"));
        names.extend([spread.clone(), name.clone()]);
        calls.push((
            spread,
            EntryCall::Put {
                value: Bytes::new(),
                options,
            },
        ));
        let change = EntryChange::Put {
            value: Bytes::new(),
            class: options.class,
            ttl_ms: None,
        };
        steps.push(EntryStep {
            name,
            expected: None,
            change,
        });
    }
    for reply in router.batch(&domain, &calls, fixture.deadline()).await {
        assert_matches!(reply, Ok(EntryReply::Written(_)));
    }
    router
        .commit(&domain, steps, fixture.deadline())
        .await
        .unwrap();
    names.sort();
    let salted = services.domain("a", Some("salt")).unwrap();
    for (domain, expected) in [(domain, names), (salted, Vec::new())] {
        let (mut cursor, mut found) = (0, Vec::<Bytes>::new());
        for _ in 0..20 {
            let page = router.scan(
                (&domain, entry::EntrySlots::All),
                cursor,
                10,
                fixture.deadline(),
            );
            let (next, page) = page.await.unwrap();
            found.extend(page);
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
        found.sort();
        assert_eq!((cursor, found), (0, expected));
    }
    let all = SlotOwner {
        first: 0,
        last: 16_383,
        node: fixture.cluster.node_id(),
        address: None,
    };
    assert_eq!(
        fixture
            .cluster
            .admin()
            .slot_owners(fixture.deadline())
            .await,
        [all]
    );
}
