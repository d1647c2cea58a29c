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

/// How many later requests of the same service may overtake a queued request, per priority level above it. It equals the default queue
/// length, so within one full queue higher priorities always go first.
const OVERTAKEN_MAX: u64 = 256;

/// The virtual time that one token costs at weight 1 in the fair queue. It equals the largest weight, so that no token costs zero.
const TOKEN_TIME: u64 = 1 << 16;

/// The scheduling parameters of a request that waits for a generation slot.
#[derive(Debug, Clone)]
pub(crate) struct Ticket {
    /// The service that the request is charged to.
    pub(crate) service: Arc<str>,
    /// The service's scheduling weight.
    pub(crate) weight: u32,
    /// The priority among the requests of the same service.
    pub(crate) priority: Priority,
    /// The estimated number of tokens to compute.
    pub(crate) tokens: u64,
}

/// A queue of waiting requests.
#[derive(Debug)]
pub(crate) struct Queue<W> {
    services: BTreeMap<Arc<str>, ServiceQueue<W>>,
    /// The queue's virtual time: the start time of the request that was admitted last.
    queue_time: u64,
}

/// The queued generation requests of one service.
#[derive(Debug)]
struct ServiceQueue<W> {
    virtual_time: u64,
    arrivals: u64,
    waiters: BTreeMap<(u64, u64), (Ticket, W)>,
}

impl Ticket {
    /// Returns how far the request advances its service's virtual time.
    fn time(&self) -> u64 {
        self.tokens.saturating_mul(TOKEN_TIME) / u64::from(self.weight.max(1))
    }
}

impl<W> ServiceQueue<W> {
    const fn new() -> Self {
        Self {
            virtual_time: 0,
            arrivals: 0,
            waiters: BTreeMap::new(),
        }
    }

    /// Returns the service's virtual time for its next request, given the queue's. An idle service catches up with the queue.
    fn begins_at(&self, queue_time: u64) -> u64 {
        if self.waiters.is_empty() {
            self.virtual_time.max(queue_time)
        } else {
            self.virtual_time
        }
    }

    /// Returns the sort key of a new waiter.
    fn sort_key(&self, priority: Priority) -> (u64, u64) {
        let rank = self.arrivals + u64::from(priority.step()) * OVERTAKEN_MAX;
        (rank, self.arrivals)
    }
}

impl<W> Queue<W> {
    pub(crate) const fn new() -> Self {
        Self {
            services: BTreeMap::new(),
            queue_time: 0,
        }
    }

    /// Adds a waiter to its service's queue.
    pub(crate) fn push(&mut self, ticket: Ticket, waiter: W) {
        let service_queue = self.services.entry(Arc::clone(&ticket.service));
        let service_queue = service_queue.or_insert_with(ServiceQueue::new);
        service_queue.virtual_time = service_queue.begins_at(self.queue_time);
        let sort_key = service_queue.sort_key(ticket.priority);
        service_queue.waiters.insert(sort_key, (ticket, waiter));
        service_queue.arrivals += 1;
    }

    /// Visits every waiter that would be admitted before a new request with this ticket, assuming no further arrivals.
    pub(crate) fn before(&self, ticket: &Ticket, mut visit: impl FnMut(&W)) {
        let mut start_time = self.queue_time;
        if let Some(service_queue) = self.services.get(&ticket.service) {
            start_time = service_queue.begins_at(self.queue_time);
            for (_, (ahead, waiter)) in service_queue
                .waiters
                .range(..service_queue.sort_key(ticket.priority))
            {
                start_time = start_time.saturating_add(ahead.time());
                visit(waiter);
            }
        }
        let others = self.services.iter();
        for (service, service_queue) in others.filter(|(service, _)| **service != ticket.service) {
            let mut virtual_time = service_queue.virtual_time;
            for (ahead, waiter) in service_queue.waiters.values() {
                // Ties in virtual time are broken by service name.
                if (virtual_time, service) > (start_time, &ticket.service) {
                    break;
                }
                virtual_time = virtual_time.saturating_add(ahead.time());
                visit(waiter);
            }
        }
    }

    /// Removes the next waiter among those that may begin now.
    pub(crate) fn pop(&mut self, may_begin: impl Fn(&W) -> bool) -> Option<(Ticket, W)> {
        let waiting = self.services.values_mut().filter_map(|service_queue| {
            let (sort_key, _) = service_queue
                .waiters
                .iter()
                .find(|(_, (_, one))| may_begin(one))?;
            Some((*sort_key, service_queue))
        });
        let (sort_key, service_queue) =
            waiting.min_by_key(|(_, service_queue)| service_queue.virtual_time)?;
        let (ticket, waiter) = service_queue.waiters.remove(&sort_key)?;
        // A service that was skipped does not save up credit.
        service_queue.virtual_time = service_queue.virtual_time.max(self.queue_time);
        self.queue_time = service_queue.virtual_time;
        service_queue.virtual_time = service_queue.virtual_time.saturating_add(ticket.time());
        Some((ticket, waiter))
    }

    /// Removes the waiters for which `waits` returns false.
    pub(crate) fn retain(&mut self, mut waits: impl FnMut(&W) -> bool) {
        for service_queue in self.services.values_mut() {
            service_queue.waiters.retain(|_, (_, waiter)| waits(waiter));
        }
    }

    /// Removes the waiters that are too late. `is_late` receives the total cost of the same service's waiters ahead of each one.
    pub(crate) fn take_late(
        &mut self,
        cost: impl Fn(&W) -> u64,
        mut is_late: impl FnMut(u64, &W) -> bool,
    ) -> Vec<(Ticket, W)> {
        let mut late = Vec::new();
        for service_queue in self.services.values_mut() {
            let mut before = 0_u64;
            let left = service_queue.waiters.extract_if(.., |_, (_, waiter)| {
                let leaves = is_late(before, waiter);
                before = before.saturating_add(if leaves { 0 } else { cost(waiter) });
                leaves
            });
            late.extend(left.map(|(_, left)| left));
        }
        late
    }

    /// Returns the number of waiters.
    pub(crate) fn len(&self) -> usize {
        self.services
            .values()
            .map(|service_queue| service_queue.waiters.len())
            .sum()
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
            removed in proptest::collection::vec(any::<bool>(), 50),
        ) {
            let mut queue = Queue::new();
            let mut naive = Vec::new();
            for (index, priority) in priorities.iter().enumerate() {
                queue.push(ticket(0, 1, *priority, 10), index);
                naive.push((*priority, index));
            }
            queue.retain(|index| !removed[*index]);
            naive.retain(|(_, index)| !removed[*index]);
            naive.sort_by_key(|(priority, _)| *priority);
            prop_assert_eq!(queue.len(), naive.len());
            let popped: Vec<usize> = std::iter::from_fn(|| queue.pop(|_| true))
                .map(|(_, index)| index)
                .collect();
            let expected: Vec<usize> = naive.into_iter().map(|(_, index)| index).collect();
            prop_assert_eq!(popped, expected);
        }

        /// Every service is always backlogged. Over any interval each gets its weighted share, to within one request of either service.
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

        /// A request that arrives while others flood the queue is admitted within a number of rounds that is known on arrival.
        #[test]
        fn wait_is_bounded_under_a_flood(
            flooders in 1_usize..5,
            ahead in 0_usize..20,
            priority in 0_usize..5,
            weight in 1_u32..200,
        ) {
            const FLOOD: u32 = 100;
            let mut queue = Queue::new();
            for index in 0..500 {
                queue.push(ticket(1 + index % flooders, FLOOD, 0, 100), false);
            }
            for _ in 0..50 {
                let (again, _) = queue.pop(|_| true).unwrap();
                queue.push(again, false);
            }
            for _ in 0..ahead {
                queue.push(ticket(0, weight, 0, 100), false);
            }
            queue.push(ticket(0, weight, priority, 100), true);
            // The bound: all requests of its own service that are ahead or may overtake it, and between each two, as many of the
            // others' as their weights allow.
            let own = ahead + priority * 256 + 1;
            let between = flooders * usize::try_from(FLOOD.div_ceil(weight) + 1).unwrap();
            let most = own * (between + 1) + flooders;
            let mut rounds = 0;
            loop {
                rounds += 1;
                prop_assert!(rounds <= most, "still waiting after {} turns", rounds);
                let (again, is_ours) = queue.pop(|_| true).unwrap();
                if is_ours {
                    break;
                }
                // High-priority requests of its own service keep arriving, too.
                queue.push(again, false);
            }
        }
    }

    proptest! {
        #[test]
        fn waiters_ahead_of_a_new_request_are_predicted_exactly(
            waiting in proptest::collection::vec((0_usize..4, 0_usize..5, 0_u64..300), 0..60),
            removed in 0_usize..60,
            arrival in (0_usize..5, 0_usize..5, 1_u64..300),
        ) {
            let weighed = |(service, priority, tokens): (usize, usize, u64)| {
                ticket(service, [100, 100, 300, 7, 1][service], priority, tokens)
            };
            let mut queue = Queue::new();
            for (index, one) in waiting.iter().enumerate() {
                queue.push(weighed(*one), index);
                // Some requests are admitted while others arrive, so that the virtual times differ.
                if index % 2 == 0 && index < removed {
                    queue.pop(|_| true);
                }
            }
            let mut predicted = Vec::new();
            queue.before(&weighed(arrival), |index| predicted.push(*index));
            queue.push(weighed(arrival), usize::MAX);
            let popped = std::iter::from_fn(|| queue.pop(|_| true)).map(|(_, index)| index);
            let mut before: Vec<usize> = popped.take_while(|index| *index < usize::MAX).collect();
            before.sort_unstable();
            predicted.sort_unstable();
            prop_assert_eq!(predicted, before);
        }
    }

    #[test]
    fn late_waiters_are_removed_and_those_behind_move_up() {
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
