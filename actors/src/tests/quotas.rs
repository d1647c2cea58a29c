//! Tests of quotas across a node's shards and across shard restarts.

use ultrakv_cache::{DomainPlace, EntryOwner, Quota};

use super::*;

fn place(domain: &Domain) -> DomainPlace {
    DomainPlace {
        arena: domain.arena,
        owner: EntryOwner(domain.tag.0),
    }
}

#[tokio::test]
async fn a_domain_keeps_to_its_quota_and_another_keeps_its_blocks_also_after_a_shard_died() {
    let rig = Rig::start(plan(64 << 20, 2)).await;
    let calm = new_domain(&rig.cache, 2);
    let calm_chain = space(&calm).chain(&[7; 64]);
    for address in &calm_chain {
        let put = rig.cache.put(&calm, block(address, None), rig.deadline());
        put.await.unwrap();
    }
    let quota = Quota {
        bytes_max: 20 * BLOCK_BYTES,
        tokens_max: None,
        policy: None,
    };
    rig.cache.set_quotas(&[(place(&rig.domain), quota)]);
    let places = [place(&rig.domain), place(&calm)];
    for life in 0..2 {
        for seed in 0..50 {
            rig.put_chain(&rig.chain(life * 100 + seed, 4)).await;
            let uses = rig.cache.uses(&places, rig.deadline()).await.unwrap();
            assert!(uses[0].block_bytes <= quota.bytes_max, "{uses:?}");
        }
        let uses = rig.cache.uses(&places, rig.deadline()).await.unwrap();
        assert!(uses[0].blocks >= 8, "{uses:?}");
        let kept = rig.cache.match_prefix(&calm, &calm_chain, rig.deadline());
        if life == 0 {
            assert_eq!(kept.await, Ok(calm_chain.len()));
            let shard = rig.node.tree().into_iter();
            let mut shards = shard.filter(|actor| actor.kind == "ShardActor");
            let path = shards.next().unwrap().path;
            let was = rig.stats().await;
            assert!(rig.node.kill(&path));
            // A new life answers.
            while !matches!(rig.cache.stats(rig.deadline()).await,
                Ok(now) if now.iter().zip(&was).any(|(now, was)| now.boot_id != was.boot_id))
            {
                tokio::task::yield_now().await;
            }
        }
    }
}
