//! Converts small generated numbers into events.

use super::super::*;
use super::{Player, Step, chain_to, header_of, parent_of, pick_of, recast_of};

fn keys_of(numbers: &[usize]) -> Vec<BlockKey> {
    numbers.iter().map(|of| key(*of)).collect()
}

impl Player {
    /// Returns the shard event for a test step other than `Wait`.
    pub(super) fn event(&mut self, step: &Step) -> Event {
        let ticket = Ticket(self.ticket);
        match step.clone() {
            Step::Match { of, skip, term } => {
                let chain = chain_to(of).into_iter().skip(skip).map(key).collect();
                Event::Match {
                    ticket,
                    chain,
                    lease: term,
                }
            }
            Step::Get { keys, is_use, term } => Event::Get {
                ticket,
                keys: keys_of(&keys),
                is_use,
                term,
            },
            Step::Reserve {
                of,
                arena,
                retain,
                term,
                is_malformed,
            } => {
                let mut header = header_of(of);
                header.payload_bytes *= u64::from(!is_malformed);
                let parent = parent_of(of).map(key);
                let arena = ArenaId(arena);
                let block = ReserveBlock {
                    key: key(of),
                    run: super::run_of(of),
                    parent,
                    depth: 0,
                    arena,
                    header,
                    retain,
                    term,
                };
                Event::Reserve {
                    ticket,
                    block: Box::new(block),
                }
            }
            Step::Touch(keys) => Event::Touch {
                keys: keys_of(&keys),
            },
            Step::Pin(keys, pin) => Event::Pin {
                ticket,
                keys: keys_of(&keys),
                pin,
            },
            Step::Remove(keys) => Event::Remove {
                ticket,
                keys: keys_of(&keys),
            },
            Step::Quota(arena, pages, tokens_max) => self.quotas(arena, pages, tokens_max),
            Step::Recast { of, is_finer } => {
                let recast = Recast {
                    key: key(of),
                    header: recast_of(of, is_finer),
                    term: Term::Held,
                };
                Event::Recast {
                    ticket,
                    recast: Box::new(recast),
                }
            }
            Step::KeepRaw(of) => Event::KeepRaw { key: key(of) },
            Step::Commit(_) | Step::Abort(_) | Step::Release(_) => self.ending(ticket, step),
            step => Self::other_event(ticket, step),
        }
    }

    /// A quota for one arena's domain, and none for the others.
    fn quotas(&mut self, arena: u32, pages: u64, tokens_max: Option<u64>) -> Event {
        let location = super::location_of(arena);
        let bytes_max = pages * u64::from(PAGE_BYTES);
        let quota = Quota {
            bytes_max,
            tokens_max,
            // Half of the time, this is the shard's policy.
            policy: PolicyKind::all()
                .nth(usize::try_from(pages).unwrap() % (2 * PolicyKind::all().count())),
        };
        self.quota = Some((location, quota));
        Event::Quotas {
            quotas: vec![(location, quota)],
        }
    }

    /// Returns the event that ends a reservation or a lease.
    fn ending(&mut self, ticket: Ticket, step: &Step) -> Event {
        match *step {
            Step::Commit(pick) => {
                self.pick_reservation(pick);
                Event::Commit {
                    ticket,
                    reservation: self.target,
                }
            }
            Step::Abort(pick) => {
                self.pick_reservation(pick);
                self.reservations.remove(&self.target);
                Event::Abort {
                    reservation: self.target,
                }
            }
            Step::Release(pick) => {
                let lease = pick_of(&self.leases, pick)
                    .copied()
                    .unwrap_or(LeaseId(99_999));
                self.leases.remove(&lease);
                Event::Release { lease }
            }
            _ => Event::Tick,
        }
    }

    fn other_event(ticket: Ticket, step: Step) -> Event {
        match step {
            Step::Purge(arena) => Event::Purge {
                ticket,
                arena: ArenaId(arena),
            },
            Step::Evict(bytes_goal, tokens_goal, batch_max) => Event::Evict {
                ticket,
                bytes_goal,
                tokens_goal,
                batch_max,
                shrink: Shrink {
                    blocks_max: batch_max % 3,
                    cost_a_byte: 0.0,
                },
            },
            Step::Resize(pages, tokens_max, blocks_max) => {
                let bytes_max = pages * u64::from(PAGE_BYTES);
                let budget = Budget {
                    tokens_max,
                    blocks_max,
                    ..Budget::of_bytes(bytes_max)
                };
                Event::Resize { ticket, budget }
            }
            Step::Gather(blocks_max) => Event::Gather { ticket, blocks_max },
            Step::Adopt(pick) => {
                let mut policies = PolicyKind::all();
                let policy = policies.nth(pick % PolicyKind::all().count());
                Event::Adopt {
                    ticket,
                    policy: policy.unwrap(),
                }
            }
            _ => Event::Tick,
        }
    }

    fn pick_reservation(&mut self, pick: usize) {
        let reservation = pick_of(&self.reservations, pick).copied();
        self.target = reservation.unwrap_or(ReservationId(99_999));
    }
}
