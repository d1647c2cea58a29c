//! Tests of quotas across a node's shards and across shard restarts.

use ultrakv_cache::{DomainLocation, EntryOwner, Quota};

use super::*;

fn location(domain: &Domain) -> DomainLocation {
    DomainLocation {
        arena: domain.arena,
        owner: EntryOwner(domain.tag.0),
    }
}

#[tokio::test]
async fn a_domain_keeps_to_its_quota_and_another_keeps_its_blocks_also_after_a_shard_died() {
    let rig = Rig::start(plan(64 << 20, 2)).await;
    let other = new_domain(&rig.cache, 2);
    let other_chain = space(&other).chain(&[7; 64]);
    for address in &other_chain {
        let put = rig.cache.put(&other, block(address, None), rig.deadline());
        put.await.unwrap();
    }
    let quota = Quota {
        bytes_max: 20 * BLOCK_BYTES,
        tokens_max: None,
        policy: None,
    };
    rig.cache.set_quotas(&[(location(&rig.domain), quota)]);
    let locations = [location(&rig.domain), location(&other)];
    for incarnation in 0..2 {
        for seed in 0..50 {
            rig.put_chain(&rig.chain(incarnation * 100 + seed, 4)).await;
            let uses = rig.cache.uses(&locations, rig.deadline()).await.unwrap();
            assert!(uses[0].block_bytes <= quota.bytes_max, "{uses:?}");
        }
        let uses = rig.cache.uses(&locations, rig.deadline()).await.unwrap();
        assert!(uses[0].blocks >= 8, "{uses:?}");
        let kept = rig.cache.match_prefix(&other, &other_chain, rig.deadline());
        if incarnation == 0 {
            assert_eq!(kept.await, Ok(other_chain.len()));
            let shard = rig.node.tree().into_iter();
            let mut shards = shard.filter(|actor| actor.kind == "ShardActor");
            let path = shards.next().unwrap().path;
            let was = rig.stats().await;
            assert!(rig.node.kill(&path));
            // Wait for the new incarnation to respond.
            while !matches!(rig.cache.stats(rig.deadline()).await,
                Ok(now) if now.iter().zip(&was).any(|(now, was)| now.boot_id != was.boot_id))
            {
                tokio::task::yield_now().await;
            }
        }
    }
}
