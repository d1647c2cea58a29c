//! Finds where a prompt leaves the earlier ones, and whether the text after that place was sent before.
//!
//! Prefixes are hashed at the end of each tool and message. The text after the longest known prefix is cut into stretches at places that
//! depend only on the bytes there, so that a stretch is recognised wherever it has moved.

use std::collections::VecDeque;
use std::fmt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use memchr::{memchr2, memchr3_iter};
use parking_lot::Mutex;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cluster::prompt::Novelty;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::prompt::Part;

/// The table has this many bits of index: 4 MiB, for about 100 MB of text.
const INDEX_BITS: u32 = 20;
/// A shorter stretch is no evidence, since it may be mostly syntax.
const STRETCH_BYTES_MIN: usize = 48;
const STRETCH_BYTES_MAX: usize = 1_024;
/// The most bytes of a prompt that are cut into stretches.
const CUT_BYTES_MAX: usize = 512 << 10;
/// The latest hashes that other gateways can fetch. They fit one message.
const LOG_HASHES_MAX: usize = 1 << 16;
const MIX: u64 = 0x9E37_79B9_7F4A_7C15;

/// A field of a request, or an element of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position(&'static str, Option<usize>);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self(name, Some(index)) => write!(f, "{name}[{index}]"),
            Self(name, None) => f.write_str(name),
        }
    }
}

/// Hashes of the text of all gateways' recent prompts.
pub(super) struct Texts {
    /// A new hash replaces whichever has its index.
    table: LazyLock<Box<[AtomicU32]>>,
    log: Mutex<Log>,
}

/// The hashes that this gateway was the first to see.
#[derive(Default)]
struct Log {
    hashes: VecDeque<u64>,
    dropped: usize,
}

impl fmt::Debug for Texts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Texts")
    }
}

impl Texts {
    pub(super) fn new() -> Self {
        Self {
            table: LazyLock::new(|| (0..1 << INDEX_BITS).map(|_| AtomicU32::new(0)).collect()),
            log: Mutex::default(),
        }
    }

    /// The log's end, and its hashes from `position` on.
    pub(super) fn published(&self, position: usize) -> (usize, Vec<u64>) {
        let log = self.log.lock();
        let hashes = log.hashes.iter().skip(position.saturating_sub(log.dropped));
        (log.dropped + log.hashes.len(), hashes.copied().collect())
    }

    /// Adds the hashes that another gateway has published.
    pub(super) fn learn(&self, hashes: &[u64]) {
        for hash in hashes {
            self.add(*hash);
        }
    }

    fn publish(&self, hashes: Vec<u64>) {
        let mut log = self.log.lock();
        log.hashes.extend(hashes);
        let excess = log.hashes.len().saturating_sub(LOG_HASHES_MAX);
        log.hashes.drain(..excess);
        log.dropped += excess;
    }

    /// Adds a hash, and returns whether it was there.
    fn add(&self, hash: u64) -> bool {
        let index = hash >> (u64::BITS - INDEX_BITS);
        let tag = u32::try_from(hash & 0xFFFF_FFFF).debug_unwrap_or(0);
        let entry = usize::try_from(index)
            .ok()
            .and_then(|index| self.table.get(index));
        entry.is_some_and(|entry| entry.swap(tag, Ordering::Relaxed) == tag)
    }

    /// Adds a prompt, and returns what is new in it, and where it leaves its nearest predecessor if it has one. Prompts with different
    /// seeds have nothing in common.
    pub(super) fn compare(&self, seed: u64, parts: &[Part<'_>]) -> (Novelty, Option<Position>) {
        let mut new = Vec::new();
        let mut add = |hash| {
            let is_known = self.add(hash);
            if !is_known {
                new.push(hash);
            }
            is_known
        };
        // Each element after the longest known prefix, with the hash of what precedes it.
        let mut unseen = Vec::new();
        let mut prefix = seed;
        let mut total = 0;
        for (position, text) in parts.iter().flat_map(|(name, json)| elements(name, json)) {
            unseen.push((position, text, prefix));
            prefix = xxh3_64_with_seed(text, prefix);
            total += text.len();
            if add(prefix) {
                unseen.clear();
            }
        }
        let bytes: usize = unseen.iter().map(|(_, text, _)| text.len()).sum();
        // The bytes that continue the known prefix, those that were sent elsewhere, and the end of the last of these.
        let mut continued = 0;
        let mut moved = 0;
        let mut moved_end = 0;
        let mut at = 0;
        for (_, text, mut prefix) in unseen.iter().copied() {
            for stretch in stretches(text) {
                if at > CUT_BYTES_MAX {
                    break;
                }
                let hash = xxh3_64_with_seed(stretch, !seed);
                prefix = (prefix.rotate_left(29) ^ hash).wrapping_mul(MIX);
                let is_continued = add(prefix) && continued == at;
                let is_known = add(hash);
                at += stretch.len();
                if is_continued {
                    continued = at;
                } else if is_known && stretch.len() >= STRETCH_BYTES_MIN {
                    moved += stretch.len();
                    moved_end = at;
                }
            }
        }
        self.publish(new);
        // A little new text among known text is the change itself.
        let span = moved_end.saturating_sub(continued);
        let changed = if moved * 2 >= span { span } else { moved };
        let share =
            |bytes: usize| u16::try_from((bytes * 1_000).div_ceil(total.max(1))).unwrap_or(1_000);
        let novelty = Novelty {
            changed: share(changed),
            new: share(bytes - continued - changed),
        };
        let has_predecessor = bytes < total || continued >= STRETCH_BYTES_MIN || changed > 0;
        (
            novelty,
            unseen
                .first()
                .filter(|_| has_predecessor)
                .map(|(position, ..)| *position),
        )
    }
}

/// The objects of a JSON array, or else the whole value.
fn elements<'a>(name: &'static str, json: &'a [u8]) -> impl Iterator<Item = (Position, &'a [u8])> {
    let list = json
        .strip_prefix(b"[")
        .filter(|it| it.trim_ascii_start().starts_with(b"{"));
    let whole = list.is_none().then_some((Position(name, None), json));
    let mut rest = list.unwrap_or_default();
    whole.into_iter().chain((0..).map_while(move |index| {
        let element;
        (element, rest) = rest.split_at_checked(value_end(rest)?)?;
        rest = rest.get(1..)?;
        Some((Position(name, Some(index)), element.trim_ascii()))
    }))
}

/// The offset of the comma or bracket that ends the first value of a list, or the first field of an object.
pub(super) fn value_end(json: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut depth = 0_usize;
    loop {
        match json.get(at)? {
            b',' | b']' | b'}' if depth == 0 => return Some(at),
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'"' => loop {
                at += 1 + memchr2(b'"', b'\\', json.get(at + 1..)?)?;
                if json.get(at) == Some(&b'"') {
                    break;
                }
                at += 1;
            },
            _ => {}
        }
        at += 1;
    }
}

/// Cuts text into stretches of about 250 bytes. The candidates for a cut are bytes that are neither rare nor common in prose, code,
/// numbers and UTF-8.
fn stretches(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_cut = |at: &usize| {
        let next = text.get(*at..).and_then(<[u8]>::first_chunk);
        next.is_some_and(|bytes| u64::from_le_bytes(*bytes).wrapping_mul(MIX) >> 61 == 0)
    };
    let cuts = memchr3_iter(b'w', b'7', 0x80, text).filter(is_cut);
    let mut start = 0;
    let ends = cuts.chain([text.len()]);
    ends.filter_map(move |end| text.get(std::mem::replace(&mut start, end)..end))
        .flat_map(|stretch| stretch.chunks(STRETCH_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(number: u64) -> String {
        let word = |at: u64| format!("{:x} \"w", xxh3_64_with_seed(&at.to_le_bytes(), number));
        (0..200).map(word).collect()
    }

    #[test]
    fn moved_text_is_changed_and_other_text_is_new() {
        let texts = Texts::new();
        let compare = |seed, tools: &[u64], messages: &[String]| {
            let list = |items: Vec<Value>| serde_json::to_vec_pretty(&items).unwrap().into();
            let tools = list(
                tools
                    .iter()
                    .map(|it| json!({"a": [text(*it), {}]}))
                    .collect(),
            );
            let messages = list(messages.iter().map(|it| json!({"content": it})).collect());
            let (novelty, at) = texts.compare(seed, &[("tools", tools), ("messages", messages)]);
            let percent = |share: u16| (share + 5) / 10;
            (
                percent(novelty.changed),
                percent(novelty.new),
                at.map(|it| it.to_string()).unwrap_or_default(),
            )
        };
        let expect = |changed, new, at: &str| (changed, new, at.to_owned());
        assert_eq!(compare(0, &[1, 2, 3], &[text(4)]), expect(0, 100, ""));
        assert_eq!(compare(0, &[1, 2, 3], &[text(4)]), expect(0, 0, ""));
        assert_eq!(
            compare(0, &[1, 2, 3], &[text(4), text(5)]),
            expect(0, 20, "messages[1]")
        );
        assert_eq!(
            compare(0, &[1, 3, 2], &[text(4)]),
            expect(75, 0, "tools[1]")
        );
        assert_eq!(
            compare(0, &[1, 2, 3], &[format!("at 9:41 {}", text(4))]),
            expect(25, 0, "messages[0]")
        );
        assert_eq!(compare(1, &[1, 2, 3], &[text(4)]), expect(0, 100, ""));
    }
}
