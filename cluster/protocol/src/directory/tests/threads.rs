//! Tests with concurrent reader threads while batches are applied and snapshots are taken.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use super::*;

/// Repeatedly checks lookups of two chains: one always listed, and one that is added and removed.
fn read_until(directory: &Directory, stop: &AtomicBool, lookups: &AtomicU64) {
    let (always, sometimes) = (chain(0, 64), chain(1_000, 64));
    let mut found = Prefix::default();
    while !stop.load(Ordering::Relaxed) {
        directory.longest_prefix(&always, Accept::ALL, &mut found);
        assert_eq!((found.blocks(), found.incarnations()), (64, &[KEPT][..]));
        directory.longest_prefix(&sometimes, Accept::ALL, &mut found);
        let blocks = found.runs().iter().map(|run| run.blocks).sum::<usize>();
        assert_eq!(blocks, found.blocks());
        for run in found.runs() {
            let holders = found.holders(run);
            let held = holders.iter().fold(0, |held, holder| held | holder.held);
            assert_eq!(held.trailing_ones(), u32::try_from(run.blocks).unwrap());
            assert!(
                holders
                    .iter()
                    .all(|holder| found.incarnations()[holder.incarnation] == MOVING)
            );
        }
        lookups.fetch_add(1, Ordering::Relaxed);
    }
}

/// Reads a snapshot on another thread while batches are applied. Returns the digests at the freeze and of the rebuilt directory.
fn snapshot_under_writes(
    directory: &Arc<Directory>,
    sequence: &mut u64,
    noise: &[BlockAddress],
) -> (u128, u128) {
    let digest = directory.digest();
    let mut freeze = directory.freeze().unwrap();
    let reader = thread::spawn(move || {
        let mut rebuild = Rebuild::new(LARGE_LIMIT_BYTES);
        while let Some(chunk) = freeze.next_chunk() {
            rebuild.push(&chunk).unwrap();
        }
        rebuild.finish().unwrap().digest()
    });
    for _ in 0..50 {
        for changes in [adds(noise), removes(noise)] {
            *sequence += 1;
            directory.apply(&[report(MOVING, *sequence, changes)]);
        }
    }
    (digest, reader.join().unwrap())
}

const KEPT: DirectoryIncarnation = DirectoryIncarnation {
    node: NodeId::from_u128(1),
    shard: 0,
    boot: BootId::from_u128(11),
};
const MOVING: DirectoryIncarnation = DirectoryIncarnation {
    node: NodeId::from_u128(2),
    shard: 0,
    boot: BootId::from_u128(22),
};

#[test]
fn readers_see_consistent_results_while_batches_are_applied() {
    let directory = Directory::new(LARGE_LIMIT_BYTES);
    let (always, sometimes) = (chain(0, 64), chain(1_000, 64));
    directory.apply(&[
        Section::Open(KEPT),
        report(KEPT, 1, adds(&always)),
        Section::Open(MOVING),
    ]);
    let (stop, lookups) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| read_until(&directory, &stop, &lookups));
        }
        let (mut sequence, mut round) = (0, 0);
        while round < 300 || lookups.load(Ordering::Relaxed) < 300 {
            let noise = chain(10_000 + round % 40 * 100, 100);
            for changes in [
                adds(&sometimes),
                adds(&noise),
                removes(&sometimes),
                removes(&noise),
            ] {
                sequence += 1;
                directory.apply(&[report(MOVING, sequence, changes)]);
            }
            if round % 100 == 50 {
                let (frozen, rebuilt) = snapshot_under_writes(&directory, &mut sequence, &noise);
                assert_eq!(frozen, rebuilt);
            }
            round += 1;
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(
        directory.stats().records,
        64,
        "everything else came and went"
    );
}
