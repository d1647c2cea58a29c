//! Simulates the copies of blocks that nodes make for readers, repairs and drains, while blocks are deleted and their domain is cleared.
//!
//! Each node has the real [`RecentDeletions`]. Messages take any time within their deadlines. Once a deletion has reached every node, no
//! node may have a block that was stored before it began.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_actors::{Deletion, DomainTag};
use ultrakv_base::to_millis;
use ultrakv_cache::{BlockKey, Now};
use ultrakv_cluster::block::{COPY_LIFETIME, RecentDeletions};

use crate::rng::Rng;

const STEPS: u64 = 3_000;
const NODES: usize = 3;
const BLOCKS: [u8; 8] = [0, 1, 2, 3, 4, 5, 6, 7];
const DOMAIN: DomainTag = DomainTag([1; 16]);
/// The longest time that a deletion takes to reach a node.
const DELETION_MS_MAX: u64 = 30_000;

#[derive(Default)]
struct Node {
    /// The step at which a client stored each block.
    blocks: BTreeMap<u8, u64>,
    recent: RecentDeletions,
    /// The position of the last clearing that it has applied.
    applied: u64,
}

#[derive(Clone, Copy)]
enum Message {
    Copy {
        block: u8,
        stored: u64,
        settled: u64,
    },
    Delete {
        block: u8,
        began: u64,
    },
    Clear {
        position: u64,
        began: u64,
    },
}

struct Simulation {
    rng: Rng,
    is_guarded: bool,
    now: Now,
    nodes: [Node; NODES],
    /// Messages with their recipients, by their time of arrival and a number.
    in_flight: BTreeMap<(Now, u64), (usize, Message)>,
    sent: u64,
    /// The deletions that are under way, by the step at which each began, with the number of nodes that they have yet to reach.
    deleting: BTreeMap<u64, usize>,
    /// For each block, the step at which its last complete deletion began.
    deleted: BTreeMap<u8, u64>,
    clearings: u64,
    copies: u64,
}

/// Runs one seed, and returns the number of copies that were stored.
///
/// # Errors
/// A description of the first violation.
pub fn run(seed: u64) -> Result<u64, String> {
    run_with(seed, true)
}

fn run_with(seed: u64, is_guarded: bool) -> Result<u64, String> {
    let mut simulation = Simulation {
        rng: Rng::new(seed),
        is_guarded,
        now: Now(0),
        nodes: Default::default(),
        in_flight: BTreeMap::new(),
        sent: 0,
        deleting: BTreeMap::new(),
        deleted: BTreeMap::new(),
        clearings: 0,
        copies: 0,
    };
    for step in 1..=STEPS {
        simulation.step(step);
        if let Some(block) = simulation.returned_block() {
            return Err(format!(
                "copies, seed {seed}, step {step}: block {block} has returned"
            ));
        }
    }
    Ok(simulation.copies)
}

const fn key(block: u8) -> BlockKey {
    BlockKey::from_bytes([block; 32])
}

impl Simulation {
    fn step(&mut self, step: u64) {
        self.now = self.now.add_ms(self.rng.below(2_000));
        while let Some(next) = self.in_flight.first_entry()
            && next.key().0 <= self.now
        {
            let ((at, _), (to, message)) = next.remove_entry();
            self.deliver(to, message, at);
        }
        let block = self.rng.pick(&BLOCKS).copied().unwrap_or(0);
        let [from, to] = [(); 2].map(|()| self.rng.pick(&[0, 1, 2]).copied().unwrap_or(0));
        let settled = self.nodes.iter().map(|it| it.applied).min().unwrap_or(0);
        match self.rng.below(200) {
            ..40 => self.nodes[from].blocks.extend([(block, step)]),
            40..48 => self.broadcast(step, Message::Delete { block, began: step }),
            48 if settled == self.clearings => {
                self.clearings += 1;
                let position = self.clearings;
                self.broadcast(
                    step,
                    Message::Clear {
                        position,
                        began: step,
                    },
                );
            }
            _ => {
                if let Some(&stored) = self.nodes[from].blocks.get(&block) {
                    let copy = Message::Copy {
                        block,
                        stored,
                        settled,
                    };
                    self.send(to, copy, to_millis(COPY_LIFETIME));
                }
            }
        }
    }

    fn broadcast(&mut self, step: u64, message: Message) {
        self.deleting.insert(step, NODES);
        for to in 0..NODES {
            self.send(to, message, DELETION_MS_MAX);
        }
    }

    fn send(&mut self, to: usize, message: Message, delay_ms_max: u64) {
        let at = self.now.add_ms(self.rng.below(delay_ms_max));
        self.sent += 1;
        self.in_flight.insert((at, self.sent), (to, message));
    }

    fn deliver(&mut self, to: usize, message: Message, now: Now) {
        let node = &mut self.nodes[to];
        match message {
            Message::Copy {
                block,
                stored,
                settled,
            } => {
                if !(self.is_guarded && node.recent.refuses(DOMAIN, &key(block), settled, now)) {
                    node.blocks.entry(block).or_insert(stored);
                    self.copies += 1;
                }
            }
            Message::Delete { block, began } => {
                node.recent.add_keys(DOMAIN, [key(block)].into_iter(), now);
                node.blocks.remove(&block);
                self.confirm(began, &[block]);
            }
            Message::Clear { position, began } => {
                let clearing = Arc::new([Deletion::Domain(DOMAIN)]);
                node.recent.add_logged(clearing, position, now);
                node.blocks.clear();
                node.applied = position;
                self.confirm(began, &BLOCKS);
            }
        }
    }

    fn confirm(&mut self, began: u64, blocks: &[u8]) {
        let left = self.deleting.entry(began).or_insert(1);
        *left -= 1;
        if *left == 0 {
            self.deleting.remove(&began);
            for block in blocks {
                let deleted = self.deleted.entry(*block).or_default();
                *deleted = began.max(*deleted);
            }
        }
    }

    fn returned_block(&self) -> Option<u8> {
        let mut blocks = self.nodes.iter().flat_map(|node| &node.blocks);
        let is_deleted = |(block, stored): &(&u8, &u64)| self.deleted.get(block) > Some(stored);
        blocks.find(is_deleted).map(|(block, _)| *block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_bring_no_deleted_block_back_and_would_without_the_guard() {
        for seed in 1..=20 {
            assert!(run(seed).unwrap() > 100, "seed {seed}");
            assert!(run_with(seed, false).is_err(), "seed {seed}");
        }
    }
}
