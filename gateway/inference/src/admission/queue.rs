//! The weighted fair queue that decides which request generates next. No I/O, clocks or threads.
//!
//! Services are scheduled by weight, so that one service's flood does not delay the others. Within a service, higher priorities
//! go first, but no request starves. The queue's length is bounded by the queue permits that its waiters hold.
//!
//! Each service has a virtual time. Admitting a request advances it by the request's tokens divided by the service's weight, and
//! the service with the lowest virtual time goes next. A service that was idle resumes at the queue's current virtual time, so it
//! cannot save up credit.
//!
//! # Source
//! Start-time fair queueing: Goyal, Vin and Cheng, "Start-time Fair Queuing", 1996. Over any interval, two backlogged services
//! receive tokens in proportion to their weights, to within one request each.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::process::Priority;

/// Later arrivals of the same service that may overtake a waiter, for each step that they are more urgent. A whole queue of the default
/// length: among that many the urgent always go first.
const OVERTAKEN_MAX: u64 = 256;

/// Virtual time of one token at a weight of one; the largest weight there is, so that no token is free.
const TOKEN_TIME: u64 = 1 << 16;

/// What a waiter waits with.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    /// Whose turn it takes.
    pub(crate) service: Arc<str>,
    /// The service's part beside the others'.
    pub(crate) weight: u32,
    /// Its place among its service's own.
    pub(crate) priority: Priority,
    /// Tokens that it is thought to compute.
    pub(crate) tokens: u64,
}

/// Waiters in order.
#[derive(Debug)]
pub(crate) struct Queue<W> {
    lines: BTreeMap<Arc<str>, ServiceQueue<W>>,
    /// Where the account of whoever was let in last stood.
    stands_at: u64,
}

/// The waiters of one service.
#[derive(Debug)]
struct ServiceQueue<W> {
    account: u64,
    arrivals: u64,
    waiters: BTreeMap<(u64, u64), (Ticket, W)>,
}

impl Ticket {
    /// By how much it moves its service's account on.
    fn time(&self) -> u64 {
        self.tokens.saturating_mul(TOKEN_TIME) / u64::from(self.weight.max(1))
    }
}

impl<W> ServiceQueue<W> {
    const fn new() -> Self {
        Self {
            account: 0,
            arrivals: 0,
            waiters: BTreeMap::new(),
        }
    }

    /// Where its account stands for the next who is let in, when the queue stands there.
    fn begins_at(&self, stands_at: u64) -> u64 {
        if self.waiters.is_empty() {
            self.account.max(stands_at)
        } else {
            self.account
        }
    }

    /// The place of a newcomer.
    fn place(&self, priority: Priority) -> (u64, u64) {
        let turn = self.arrivals + u64::from(priority.step()) * OVERTAKEN_MAX;
        (turn, self.arrivals)
    }
}

impl<W> Queue<W> {
    pub(crate) const fn new() -> Self {
        Self {
            lines: BTreeMap::new(),
            stands_at: 0,
        }
    }

    /// Adds a waiter to its service's.
    pub(crate) fn push(&mut self, ticket: Ticket, waiter: W) {
        let line = self.lines.entry(Arc::clone(&ticket.service));
        let line = line.or_insert_with(ServiceQueue::new);
        line.account = line.begins_at(self.stands_at);
        let place = line.place(ticket.priority);
        line.waiters.insert(place, (ticket, waiter));
        line.arrivals += 1;
    }

    /// Shows everybody whose turn comes before a newcomer's, as long as nobody else comes.
    pub(crate) fn before(&self, ticket: &Ticket, mut show: impl FnMut(&W)) {
        let mut turn_at = self.stands_at;
        if let Some(line) = self.lines.get(&ticket.service) {
            turn_at = line.begins_at(self.stands_at);
            for (_, (ahead, waiter)) in line.waiters.range(..line.place(ticket.priority)) {
                turn_at = turn_at.saturating_add(ahead.time());
                show(waiter);
            }
        }
        let others = self.lines.iter();
        for (service, line) in others.filter(|(service, _)| **service != ticket.service) {
            let mut account = line.account;
            for (ahead, waiter) in line.waiters.values() {
                // Of equal accounts the first by name is next.
                if (account, service) > (turn_at, &ticket.service) {
                    break;
                }
                account = account.saturating_add(ahead.time());
                show(waiter);
            }
        }
    }

    /// Takes the waiter whose turn it is, of those that may begin now.
    pub(crate) fn pop(&mut self, may_begin: impl Fn(&W) -> bool) -> Option<(Ticket, W)> {
        let waiting = self.lines.values_mut().filter_map(|line| {
            let (place, _) = line.waiters.iter().find(|(_, (_, one))| may_begin(one))?;
            Some((*place, line))
        });
        let (place, line) = waiting.min_by_key(|(_, line)| line.account)?;
        let (ticket, waiter) = line.waiters.remove(&place)?;
        // Who was passed over saves nothing up.
        line.account = line.account.max(self.stands_at);
        self.stands_at = line.account;
        line.account = line.account.saturating_add(ticket.time());
        Some((ticket, waiter))
    }

    /// Forgets waiters that wait no more.
    pub(crate) fn retain(&mut self, mut waits: impl FnMut(&W) -> bool) {
        for line in self.lines.values_mut() {
            line.waiters.retain(|_, (_, waiter)| waits(waiter));
        }
    }

    /// Takes out everybody who is too late, knowing what those of its own service cost together that go before each.
    pub(crate) fn take_late(
        &mut self,
        cost: impl Fn(&W) -> u64,
        mut is_late: impl FnMut(u64, &W) -> bool,
    ) -> Vec<(Ticket, W)> {
        let mut late = Vec::new();
        for line in self.lines.values_mut() {
            let mut before = 0_u64;
            let left = line.waiters.extract_if(.., |_, (_, waiter)| {
                let leaves = is_late(before, waiter);
                before = before.saturating_add(if leaves { 0 } else { cost(waiter) });
                leaves
            });
            late.extend(left.map(|(_, left)| left));
        }
        late
    }

    /// Waiters now.
    pub(crate) fn len(&self) -> usize {
        self.lines.values().map(|line| line.waiters.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ticket(service: usize, weight: u32, priority: usize, tokens: u64) -> Ticket {
        Ticket {
            service: format!("service {service}").into(),
            weight,
            priority: Priority::ALL[priority],
            tokens,
        }
    }

    proptest! {
        #[test]
        fn one_service_is_a_stable_sort_by_priority(
            priorities in proptest::collection::vec(0_usize..5, 0..50),
            gone in proptest::collection::vec(any::<bool>(), 50),
        ) {
            let mut queue = Queue::new();
            let mut naive = Vec::new();
            for (index, priority) in priorities.iter().enumerate() {
                queue.push(ticket(0, 1, *priority, 10), index);
                naive.push((*priority, index));
            }
            queue.retain(|index| !gone[*index]);
            naive.retain(|(_, index)| !gone[*index]);
            naive.sort_by_key(|(priority, _)| *priority);
            prop_assert_eq!(queue.len(), naive.len());
            let popped: Vec<usize> = std::iter::from_fn(|| queue.pop(|_| true))
                .map(|(_, index)| index)
                .collect();
            let expected: Vec<usize> = naive.into_iter().map(|(_, index)| index).collect();
            prop_assert_eq!(popped, expected);
        }

        /// Every service always has somebody waiting; over any stretch of turns each gets its part, but for one request of its own
        /// and one of the other's.
        #[test]
        fn services_that_always_wait_get_tokens_by_weight(
            weights in proptest::collection::vec(1_u32..1_000, 2..6),
            costs in proptest::collection::vec(1_u64..5_000, 300),
        ) {
            let mut queue = Queue::new();
            let mut costs = costs.into_iter().cycle();
            for (service, weight) in weights.iter().enumerate() {
                for _ in 0..2 {
                    queue.push(ticket(service, *weight, 2, costs.next().unwrap()), service);
                }
            }
            let mut got = vec![vec![0_f64; weights.len()]];
            for _ in 0..300 {
                let (let_in, service) = queue.pop(|_| true).unwrap();
                let mut sums = got.last().unwrap().clone();
                let tokens = f64::from(u32::try_from(let_in.tokens).unwrap());
                sums[service] += tokens / f64::from(weights[service]);
                got.push(sums);
                let next = costs.next().unwrap();
                queue.push(ticket(service, weights[service], 2, next), service);
            }
            for from in got.iter().step_by(7) {
                let until = got.last().unwrap();
                for one in 0..weights.len() {
                    for other in 0..one {
                        let apart = (until[one] - from[one]) - (until[other] - from[other]);
                        let most = 5_000.0 / f64::from(weights[one]) + 5_000.0 / f64::from(weights[other]);
                        prop_assert!(apart.abs() <= most + 1.0, "{} apart, at most {}", apart, most);
                    }
                }
            }
        }

        /// Whoever comes while others flood is let in after a number of turns that is known when it comes.
        #[test]
        fn nobody_waits_longer_than_is_known_beforehand(
            flooders in 1_usize..5,
            ahead in 0_usize..20,
            priority in 0_usize..5,
            weight in 1_u32..200,
        ) {
            const FLOOD: u32 = 100;
            let mut queue = Queue::new();
            for turn in 0..500 {
                queue.push(ticket(1 + turn % flooders, FLOOD, 0, 100), false);
            }
            for _ in 0..50 {
                let (again, _) = queue.pop(|_| true).unwrap();
                queue.push(again, false);
            }
            for _ in 0..ahead {
                queue.push(ticket(0, weight, 0, 100), false);
            }
            queue.push(ticket(0, weight, priority, 100), true);
            // All of its own service that is ahead or may overtake it, and between two of these what the others' weights allow.
            let own = ahead + priority * 256 + 1;
            let between = flooders * usize::try_from(FLOOD.div_ceil(weight) + 1).unwrap();
            let most = own * (between + 1) + flooders;
            let mut turns = 0;
            loop {
                turns += 1;
                prop_assert!(turns <= most, "still waiting after {} turns", turns);
                let (again, is_ours) = queue.pop(|_| true).unwrap();
                if is_ours {
                    break;
                }
                // The urgent of its own service keep coming, too.
                queue.push(again, false);
            }
        }
    }

    proptest! {
        #[test]
        fn whoever_goes_before_a_newcomer_is_known_when_it_comes(
            waiting in proptest::collection::vec((0_usize..4, 0_usize..5, 0_u64..300), 0..60),
            gone in 0_usize..60,
            newcomer in (0_usize..5, 0_usize..5, 1_u64..300),
        ) {
            let weighed = |(service, priority, tokens): (usize, usize, u64)| {
                ticket(service, [100, 100, 300, 7, 1][service], priority, tokens)
            };
            let mut queue = Queue::new();
            for (index, one) in waiting.iter().enumerate() {
                queue.push(weighed(*one), index);
                // Some are let in while others come, so that accounts stand apart.
                if index % 2 == 0 && index < gone {
                    queue.pop(|_| true);
                }
            }
            let mut foreseen = Vec::new();
            queue.before(&weighed(newcomer), |index| foreseen.push(*index));
            queue.push(weighed(newcomer), usize::MAX);
            let popped = std::iter::from_fn(|| queue.pop(|_| true)).map(|(_, index)| index);
            let mut before: Vec<usize> = popped.take_while(|index| *index < usize::MAX).collect();
            before.sort_unstable();
            foreseen.sort_unstable();
            prop_assert_eq!(foreseen, before);
        }
    }

    #[test]
    fn who_is_late_leaves_and_those_behind_move_up() {
        let mut queue = Queue::new();
        for tokens in [10, 50, 10, 10] {
            queue.push(ticket(0, 1, 2, tokens), tokens);
        }
        let late = queue.take_late(|tokens| *tokens, |before, tokens| before + tokens > 30);
        let late: Vec<u64> = late.into_iter().map(|(_, tokens)| tokens).collect();
        assert_eq!(late, [50]);
        assert_eq!(queue.len(), 3);
    }

    #[test]
    fn a_service_that_was_away_gets_no_credit_for_it() {
        let mut queue = Queue::new();
        for _ in 0..10 {
            queue.push(ticket(0, 1, 2, 100), 0);
        }
        for _ in 0..5 {
            queue.pop(|_| true);
        }
        for _ in 0..10 {
            queue.push(ticket(1, 1, 2, 100), 1);
        }
        let next: Vec<i32> = (0..6)
            .filter_map(|_| queue.pop(|_| true))
            .map(|(_, of)| of)
            .collect();
        assert_eq!(next, [1, 0, 1, 0, 1, 0]);
    }
}
