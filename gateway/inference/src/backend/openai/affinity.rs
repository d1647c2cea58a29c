//! Prefix-aware routing: picks the model server that last received the longest prefix of a prompt.
//!
//! A server caches the K/V of the prompts that it has processed, so a prompt is cheapest where its prefix is. Prompts are
//! remembered as digests of their prefixes, in steps of a fixed length. If no prefix is known, a hash of the first step picks the
//! server, so all nodes route equal prefixes alike without coordination. No I/O: the servers' status is an argument.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A beginning grows by so many bytes: some 64 tokens of English, a block or two of any engine.
const STEP_BYTES: usize = 256;
/// Steps of a prompt that are looked at: beginnings of 64 KiB, which tell conversations and documents apart.
const STEPS_MAX: usize = 256;
/// Beginnings in each of two generations; the older one is forgotten when the younger is full. Some 4 MiB.
const BEGINNINGS_MAX: usize = 1 << 16;
/// A server with so many more requests in progress than the idlest costs more by waiting than its prefix saves.
const BUSIER_MAX: usize = 8;

/// A server's current availability and load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServerStatus {
    /// Whether it is worth asking.
    pub(super) available: bool,
    /// Requests in progress there.
    pub(super) in_progress: usize,
}

/// The server that last received each prompt prefix, by digest.
#[derive(Debug, Default)]
pub(super) struct PrefixMap {
    young: BTreeMap<u64, usize>,
    old: BTreeMap<u64, usize>,
}

/// The digests of a prompt's beginnings, the shortest first; never none. `salt` tells apart who shares nothing.
pub(super) fn beginnings(salt: u64, prompt: &[u8]) -> Vec<u64> {
    if prompt.len() < STEP_BYTES {
        return vec![xxh3_64_with_seed(prompt, salt)];
    }
    let steps = prompt.chunks_exact(STEP_BYTES).take(STEPS_MAX);
    let digests = steps.scan(salt, |before, step| {
        *before = xxh3_64_with_seed(step, *before);
        Some(*before)
    });
    digests.collect()
}

impl PrefixMap {
    /// The servers, each once, in the order in which they should be asked.
    pub(super) fn order(&self, beginnings: &[u64], servers: &[ServerStatus]) -> Vec<usize> {
        let known = self.longest(beginnings);
        let first = beginnings.first().copied().unwrap_or_default();
        let usable = servers.iter().filter(|server| server.available);
        let idlest = usable.map(|server| server.in_progress).min().unwrap_or(0);
        let mut order: Vec<(usize, &ServerStatus)> = servers.iter().enumerate().collect();
        order.sort_by_key(|(index, server)| {
            let busy = server.in_progress > idlest.saturating_add(BUSIER_MAX);
            let chosen = xxh3_64_with_seed(&index.to_le_bytes(), first);
            (
                !server.available,
                busy,
                Some(*index) != known,
                Reverse(chosen),
            )
        });
        order.into_iter().map(|(index, _)| index).collect()
    }

    /// A server has read a prompt.
    pub(super) fn note(&mut self, beginnings: &[u64], server: usize) {
        if self.young.len().saturating_add(beginnings.len()) > BEGINNINGS_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        let noted = beginnings.iter().map(|beginning| (*beginning, server));
        self.young.extend(noted);
    }

    fn longest(&self, beginnings: &[u64]) -> Option<usize> {
        let found = |beginning| {
            self.young
                .get(beginning)
                .or_else(|| self.old.get(beginning))
        };
        beginnings.iter().rev().find_map(found).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: ServerStatus = ServerStatus {
        available: true,
        in_progress: 0,
    };

    fn prompt(parts: &[char]) -> Vec<u64> {
        let text: String = parts
            .iter()
            .flat_map(|part| std::iter::repeat_n(*part, STEP_BYTES))
            .collect();
        beginnings(0, text.as_bytes())
    }

    #[test]
    fn the_server_with_the_longest_beginning_goes_first() {
        let mut places = PrefixMap::default();
        places.note(&prompt(&['a']), 0);
        places.note(&prompt(&['a', 'b']), 1);
        places.note(&prompt(&['a', 'b', 'c']), 2);
        let first = |parts: &[char]| places.order(&prompt(parts), &[IDLE; 3])[0];
        assert_eq!(first(&['a', 'b', 'c', 'd']), 2);
        // The last one that read a beginning has it for sure.
        assert_eq!(first(&['a', 'b', 'x']), 2);
        places.note(&prompt(&['a', 'b']), 1);
        let first = |parts: &[char]| places.order(&prompt(parts), &[IDLE; 3])[0];
        assert_eq!(first(&['a', 'b', 'x']), 1);
    }

    #[test]
    fn unknown_prompts_are_spread_and_equal_beginnings_meet() {
        let places = PrefixMap::default();
        let mut given = [0; 3];
        for number in 0..300_u32 {
            let text = number.to_string();
            let one = places.order(&beginnings(0, text.as_bytes()), &[IDLE; 3]);
            let same = PrefixMap::default().order(&beginnings(0, text.as_bytes()), &[IDLE; 3]);
            assert_eq!(one, same);
            given[one[0]] += 1;
        }
        assert!(given.iter().all(|given| *given > 50), "{given:?}");
    }

    #[test]
    fn who_is_away_goes_last_and_who_is_swamped_gives_way() {
        let mut places = PrefixMap::default();
        places.note(&prompt(&['a']), 1);
        let away = ServerStatus {
            available: false,
            ..IDLE
        };
        assert_eq!(places.order(&prompt(&['a']), &[IDLE, away])[0], 0);
        let busy = |in_progress| ServerStatus {
            in_progress,
            ..IDLE
        };
        let order = |in_progress| places.order(&prompt(&['a']), &[IDLE, busy(in_progress)]);
        assert_eq!(order(BUSIER_MAX)[0], 1);
        assert_eq!(order(BUSIER_MAX + 1)[0], 0);
    }

    #[test]
    fn what_is_remembered_is_bounded_and_the_latest_is_kept() {
        let mut places = PrefixMap::default();
        for number in 0..300_000_u64 {
            places.note(&[number], 0);
        }
        assert!(places.young.len() + places.old.len() <= 2 * BEGINNINGS_MAX);
        assert_eq!(places.longest(&[299_999]), Some(0));
        assert_eq!(places.longest(&[0]), None);
    }

    #[test]
    fn services_that_share_nothing_have_beginnings_of_their_own() {
        let text = [b'a'; 1_000];
        assert_eq!(beginnings(1, &text).len(), 3);
        assert_ne!(beginnings(1, &text), beginnings(2, &text));
        assert_ne!(beginnings(1, b"short"), beginnings(2, b"short"));
    }
}
