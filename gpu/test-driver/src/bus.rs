//! The time that copies take between the host and one device. Each direction has the whole speed, and its streams share it.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Up,
    Down,
}

#[derive(Default)]
pub(crate) struct Bus {
    /// The bytes that each stream has queued since its last event.
    queued: BTreeMap<(usize, Direction), u64>,
    busy_until: BTreeMap<Direction, Instant>,
    /// When each stream's last booked copy ends.
    arrivals: BTreeMap<usize, Instant>,
}

impl Bus {
    pub(crate) fn queue(&mut self, stream: usize, direction: Direction, bytes: u64) {
        *self.queued.entry((stream, direction)).or_default() += bytes;
    }

    /// Books the bus for a stream's queued copies, and returns when they end. Without a speed they take no time.
    pub(crate) fn book(
        &mut self,
        stream: usize,
        bytes_per_second: Option<NonZeroU64>,
    ) -> Option<Instant> {
        for direction in [Direction::Up, Direction::Down] {
            if let Some(bytes) = self.queued.remove(&(stream, direction))
                && let Some(speed) = bytes_per_second
            {
                let duration = Duration::from_micros(bytes * 1_000_000 / speed);
                let busy_until = self.busy_until.entry(direction).or_insert_with(now);
                let arrival = self.arrivals.entry(stream).or_insert_with(now);
                *arrival = now().max(*arrival).max(*busy_until) + duration;
                *busy_until = *arrival;
            }
        }
        self.arrivals.get(&stream).copied()
    }
}

#[expect(clippy::disallowed_methods, reason = "a device runs in real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
