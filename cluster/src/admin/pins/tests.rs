//! Tests of committing, applying and removing pins on a single node, which runs the same code as a larger cluster.

use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::{BlockPut, Node, NodePlan};
use ultrakv_cache::{BlockHeader, BlockKind, BlockLayout, Budget, Dtype, opaque_key};
use ultrakv_cluster_protocol::metadata::QuotaRecord;

use super::*;
use crate::start::plan::ClusterPlan;
use crate::tests::members::until;

const LAYOUT: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::F32,
    layers: 1,
    kv_heads: 1,
    head_size: 8,
};

struct Rig {
    node: Node,
    cluster: ClusterHandle,
    domain: Domain,
}

impl Rig {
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
        let cluster = ClusterHandle::start(plan, &node).await.unwrap();
        let domain = cluster.domain("a", None).unwrap();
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
        let stored = self.cluster.put(&self.domain, put, self.deadline());
        stored.await.unwrap();
        key
    }

    async fn pin(&self, keys: &[BlockKey]) -> Vec<PinOutcome> {
        let pinned = self.cluster.pin("a", &self.domain, keys, self.deadline());
        pinned.await.unwrap()
    }

    /// How firmly the shard keeps a block; none when it is not there.
    async fn held(&self, key: BlockKey) -> Option<Pin> {
        let found = self.cluster.explain(key, self.deadline()).await.unwrap();
        found.map(|(_, standing)| standing.pin)
    }

    /// Waits until the node has seen to a pin by itself.
    async fn until_held(&self, key: BlockKey, pin: Pin) {
        let deadline = self.cluster.clock().deadline(Duration::from_secs(60));
        while self.held(key).await != Some(pin) {
            let is_late = deadline.passed(self.cluster.clock().now());
            assert!(!is_late, "never {pin:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test]
async fn a_pinned_block_is_kept_until_it_is_unpinned_or_purged() {
    let rig = Rig::start().await;
    let (one, other) = (rig.put("one").await, rig.put("other").await);
    let nowhere = opaque_key(&rig.domain.effective, b"nowhere");
    assert_eq!(
        rig.pin(&[one, nowhere]).await,
        [PinOutcome::Done, PinOutcome::Absent]
    );
    assert_eq!(rig.held(one).await, Some(Pin::Hard));
    let pins = rig.cluster.pins();
    assert_eq!(pins.len(), 1);
    assert_eq!((&*pins[0].shares, pins[0].bytes), ("service a", 256));
    assert_eq!(pins[0].key, one.to_string());

    // Within the service's quota, which the same pin does not use twice.
    let quota = QuotaRecord {
        pinned_bytes_max: Some(300),
        ..QuotaRecord::default()
    };
    let set = rig.cluster.quota_set("a", Some(quota), rig.deadline());
    set.await.unwrap();
    assert_eq!(
        rig.pin(&[one, other]).await,
        [PinOutcome::Done, PinOutcome::QuotaFull]
    );
    assert_eq!(rig.held(other).await, Some(Pin::None));

    let unpinned = |keys| {
        let cluster = &rig.cluster;
        cluster.unpin("a", &rig.domain, keys, rig.deadline())
    };
    assert_eq!(unpinned(&[one, other]).await, Ok(1));
    assert_eq!(rig.held(one).await, Some(Pin::None));
    assert_eq!(rig.pin(&[other]).await, [PinOutcome::Done]);
    rig.cluster.purge("a", rig.deadline()).await.unwrap();
    assert_eq!(rig.cluster.pins(), []);
}

#[tokio::test]
async fn a_block_that_comes_back_after_its_shard_died_is_pinned_again() {
    let rig = Rig::start().await;
    let key = rig.put("kept").await;
    assert_eq!(rig.pin(&[key]).await, [PinOutcome::Done]);
    assert!(rig.node.kill("node/cache/shard-0"));
    let back = rig.node.wait_for_tree(|tree| {
        let mut shards = tree
            .iter()
            .filter(|actor| actor.path == "node/cache/shard-0");
        shards
            .any(|shard| shard.restarts == 1 && shard.status == ultrakv_actors::ActorState::Running)
    });
    tokio::time::timeout(Duration::from_secs(60), back)
        .await
        .unwrap();
    assert_eq!(rig.held(key).await, None);
    rig.put("kept").await;
    rig.until_held(key, Pin::Hard).await;
    until("the pin is known", || rig.cluster.pins().len() == 1).await;
}

#[tokio::test]
async fn a_pin_that_ended_while_its_shard_gave_no_answer_ends_there_too() {
    let rig = Rig::start().await;
    let key = rig.put("one").await;
    assert_eq!(rig.pin(&[key]).await, [PinOutcome::Done]);
    // Pinned again by the node itself, which has thus heard of the pin.
    let cache = rig.node.cache();
    let blocks = [address(&key)];
    let ended = cache.pin(&rig.domain, &blocks, Pin::None, rig.deadline());
    ended.await.unwrap();
    rig.until_held(key, Pin::Hard).await;

    let stall = cache.stall_shard(0).await.unwrap();
    let soon = rig.cluster.clock().deadline(Duration::from_secs(3));
    let unpinned = rig.cluster.unpin("a", &rig.domain, &[key], soon).await;
    assert_eq!(unpinned, Err(PinError::Request(RequestError::Deadline)));
    assert_eq!(rig.cluster.pins(), []);
    drop(stall);
    rig.until_held(key, Pin::None).await;
}
