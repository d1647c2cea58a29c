//! Tests of committing, applying and removing pins on a single node, which runs the same code as a larger cluster.

use crate::ClusterHandle;
use crate::storage::Folders;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::{BlockPut, Node, NodePlan};
use ultrakv_cache::{BlockHeader, BlockKind, BlockLayout, Budget, Dtype, opaque_key};
use ultrakv_cluster_protocol::metadata::QuotaRecord;

use super::*;
use crate::plan::ClusterPlan;
use crate::tests::members::until;

const LAYOUT: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::F32,
    layers: 1,
    kv_heads: 1,
    head_size: 8,
};

struct Fixture {
    node: Node,
    cluster: ClusterHandle,
    domain: Domain,
}

impl Fixture {
    async fn start() -> Self {
        let mut plan = NodePlan::host(Budget::of_bytes(4 << 20), 4096, 1);
        plan.restarts.backoff_ms_max = 2;
        let node = Node::start(plan).await.unwrap();
        let plan = ClusterPlan {
            node_name: "one".to_owned(),
            version: "1.2.3".to_owned(),
            services: [("a".to_owned(), None)].into(),
            storages: [].into(),
            quotas: [].into(),
            member: None,
            reports: None,
        };
        let cluster = ClusterHandle::start(plan, Folders::default(), &node)
            .await
            .unwrap();
        let domain = cluster.services().domain("a", None).unwrap();
        Self {
            node,
            cluster,
            domain,
        }
    }

    fn deadline(&self) -> Deadline {
        self.cluster.clock().deadline(Duration::from_secs(60))
    }

    /// Stores a block of 256 bytes under a name.
    async fn put(&self, name: &str) -> BlockKey {
        let key = opaque_key(&self.domain.effective, name.as_bytes());
        let payload = Bytes::from(vec![7; 256]);
        let put = BlockPut {
            address: address(&key),
            parent: None,
            depth: 0,
            header: BlockHeader::seal(LAYOUT, 4, &key, &payload),
            payload,
            pin: Pin::None,
            ttl_ms: None,
        };
        let stored =
            self.cluster
                .blocks()
                .store(&self.domain, put, crate::block::Ack::One, self.deadline());
        stored.await.unwrap();
        key
    }

    async fn pin(&self, keys: &[BlockKey]) -> Vec<PinOutcome> {
        let pinned = self
            .cluster
            .admin()
            .pin("a", &self.domain, keys, self.deadline());
        pinned.await.unwrap()
    }

    /// Returns the block's pin in its shard; `None` if the block is absent.
    async fn pin_state(&self, key: BlockKey) -> Option<Pin> {
        let found = self
            .cluster
            .cache()
            .explain(key, self.deadline())
            .await
            .unwrap();
        found.map(|(_, status)| status.pin)
    }

    /// Waits until the node has applied `pin` to the block by itself.
    async fn wait_for_pin(&self, key: BlockKey, pin: Pin) {
        let deadline = self.cluster.clock().deadline(Duration::from_secs(60));
        while self.pin_state(key).await != Some(pin) {
            let is_late = deadline.passed(self.cluster.clock().now());
            assert!(!is_late, "never {pin:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test]
async fn a_pinned_block_is_kept_until_it_is_unpinned_or_purged() {
    let fixture = Fixture::start().await;
    let (one, other) = (fixture.put("one").await, fixture.put("other").await);
    let absent = opaque_key(&fixture.domain.effective, b"nowhere");
    assert_eq!(
        fixture.pin(&[one, absent]).await,
        [PinOutcome::Done, PinOutcome::Absent]
    );
    assert_eq!(fixture.pin_state(one).await, Some(Pin::Hard));
    let pins = fixture.cluster.admin().pins();
    assert_eq!(pins.len(), 1);
    assert_eq!((&*pins[0].shares, pins[0].bytes), ("service a", 256));
    assert_eq!(pins[0].key, one.to_string());

    // Pins count against the service's quota, and a repeated pin counts only once.
    let quota = QuotaRecord {
        pinned_bytes_max: Some(300),
        ..QuotaRecord::default()
    };
    let set = fixture
        .cluster
        .admin()
        .quota_set("a", Some(quota), fixture.deadline());
    set.await.unwrap();
    assert_eq!(
        fixture.pin(&[one, other]).await,
        [PinOutcome::Done, PinOutcome::QuotaFull]
    );
    assert_eq!(fixture.pin_state(other).await, Some(Pin::None));

    let unpinned = |keys| {
        let cluster = &fixture.cluster;
        cluster
            .admin()
            .unpin("a", &fixture.domain, keys, fixture.deadline())
    };
    assert_eq!(unpinned(&[one, other]).await, Ok(1));
    assert_eq!(fixture.pin_state(one).await, Some(Pin::None));
    assert_eq!(fixture.pin(&[other]).await, [PinOutcome::Done]);
    fixture
        .cluster
        .admin()
        .purge("a", fixture.deadline())
        .await
        .unwrap();
    assert_eq!(fixture.cluster.admin().pins(), []);
}

#[tokio::test]
async fn a_block_that_comes_back_after_its_shard_died_is_pinned_again() {
    let fixture = Fixture::start().await;
    let key = fixture.put("kept").await;
    assert_eq!(fixture.pin(&[key]).await, [PinOutcome::Done]);
    assert!(fixture.node.kill("node/cache/shard-0"));
    let back = fixture.node.wait_for_tree(|tree| {
        let mut shards = tree
            .iter()
            .filter(|actor| actor.path == "node/cache/shard-0");
        shards
            .any(|shard| shard.restarts == 1 && shard.status == ultrakv_actors::ActorState::Running)
    });
    tokio::time::timeout(Duration::from_secs(60), back)
        .await
        .unwrap();
    assert_eq!(fixture.pin_state(key).await, None);
    fixture.put("kept").await;
    fixture.wait_for_pin(key, Pin::Hard).await;
    until("the pin is known", || {
        fixture.cluster.admin().pins().len() == 1
    })
    .await;
}

#[tokio::test]
async fn pin_removed_while_its_shard_is_stalled_is_released_later() {
    let fixture = Fixture::start().await;
    let key = fixture.put("one").await;
    assert_eq!(fixture.pin(&[key]).await, [PinOutcome::Done]);
    // The node pins the block again by itself, which shows that it has applied the committed pin.
    let cache = fixture.node.cache();
    let blocks = [address(&key)];
    let ended = cache.pin(&fixture.domain, &blocks, Pin::None, fixture.deadline());
    ended.await.unwrap();
    fixture.wait_for_pin(key, Pin::Hard).await;

    let stall = cache.stall_shard(0).await.unwrap();
    let soon = fixture.cluster.clock().deadline(Duration::from_secs(3));
    let unpinned = fixture
        .cluster
        .admin()
        .unpin("a", &fixture.domain, &[key], soon)
        .await;
    assert_eq!(unpinned, Err(PinError::Request(RequestError::Deadline)));
    assert_eq!(fixture.cluster.admin().pins(), []);
    drop(stall);
    fixture.wait_for_pin(key, Pin::None).await;
}
