//! Load clients: they write and read entries and blocks through a node's API, and record every response.
//!
//! A block's content is derived from its name and the run's seed, and an entry's value carries a checksum, so every returned byte
//! can be verified.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use ultrakv_base::DebugUnwrap as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::http::{CallError, HttpClient, HttpResponse};
use super::record::{Recorder, WrongBytes};
use crate::history::{Op, Outcome};
use crate::rng::Rng;

/// A client for entries and blocks.
pub trait Traffic: Sync {
    /// Carries out one operation on an entry.
    ///
    /// # Errors
    /// When bytes come back that no writer stored there.
    fn entry(&self, key: u32, op: Op) -> Result<Outcome, WrongBytes>;
    /// Stores a block, and returns whether it was acknowledged.
    fn block_put(&self, name: &str, bytes: &[u8]) -> bool;
    /// Reads a block; a miss or a failure is `None`.
    fn block_get(&self, name: &str) -> Option<Vec<u8>>;
}

/// Traffic through the HTTP listener of one node.
#[derive(Debug, Clone)]
pub(crate) struct HttpTraffic {
    /// The HTTP client for the node under test.
    pub client: HttpClient,
    /// The run's seed, which makes its names and contents differ from every other run's.
    pub seed: u64,
}

impl HttpTraffic {
    pub(super) const fn http(&self) -> &HttpClient {
        &self.client
    }

    fn entry_path(&self, key: u32) -> String {
        format!("/v1/kv/entries/{}", entry_name(self.seed, key))
    }

    /// An entry's value as text: the number, and a check over number, key and run.
    pub(super) fn value_text(&self, key: u32, value: u64) -> String {
        let check = xxh3_64_with_seed(format!("{key} {value}").as_bytes(), self.seed);
        format!("{value} {check:016x}")
    }

    pub(super) fn value_of(&self, key: u32, body: &[u8]) -> Result<u64, WrongBytes> {
        let text = String::from_utf8_lossy(body);
        let value = text
            .split(' ')
            .next()
            .and_then(|number| number.parse().ok());
        value
            .filter(|value| self.value_text(key, *value) == text)
            .ok_or_else(|| WrongBytes {
                name: self.entry_path(key),
                what: format!("{text:?}"),
            })
    }
}

impl Traffic for HttpTraffic {
    fn entry(&self, key: u32, op: Op) -> Result<Outcome, WrongBytes> {
        let path = self.entry_path(key);
        let response = match op {
            Op::Read => self.http().call("GET", &path, &[], b""),
            Op::Write(value) => {
                let text = self.value_text(key, value);
                self.http().call("PUT", &path, &[], text.as_bytes())
            }
            Op::CompareAndSet {
                expected: None,
                value,
            } => {
                let text = self.value_text(key, value);
                self.http()
                    .call("PUT", &path, &[("if-none-match", "*")], text.as_bytes())
            }
            // The HTTP API compares versions, not values.
            Op::CompareAndSet { .. } => return Ok(Outcome::Refused),
            Op::Delete => self.http().call("DELETE", &path, &[], b""),
        };
        let response = match response {
            Ok(response) => response,
            Err(CallError::NotSent(_)) => return Ok(Outcome::Refused),
            Err(CallError::Lost(_)) => return Ok(Outcome::Unknown),
        };
        Ok(match (op, response.status) {
            (Op::Read, 200) => Outcome::Value(Some(self.value_of(key, &response.body)?)),
            (Op::Read, 404) => Outcome::Value(None),
            (Op::Read, _) => Outcome::Refused,
            (_, 200..=299) => Outcome::Done,
            (Op::CompareAndSet { .. }, 412) => Outcome::Conflict,
            (_, status) if is_certainly_not_done(status, &response) => Outcome::Refused,
            _ => Outcome::Unknown,
        })
    }

    fn block_put(&self, name: &str, bytes: &[u8]) -> bool {
        let put = self
            .http()
            .call("PUT", &format!("/v1/kv/blocks/{name}"), &[], bytes);
        put.is_ok_and(|response| (200..300).contains(&response.status))
    }

    fn block_get(&self, name: &str) -> Option<Vec<u8>> {
        let got = self
            .http()
            .call("GET", &format!("/v1/kv/blocks/{name}"), &[], b"");
        got.ok()
            .filter(|response| response.status == 200)
            .map(|response| response.body)
    }
}

/// Whether the API guarantees that a write with this response will never take effect.
fn is_certainly_not_done(status: u16, response: &HttpResponse) -> bool {
    match status {
        // Bad request, unauthorized, too large, too many requests, or no capacity.
        400..=499 | 507 => true,
        // A 503 with `Retry-After` is a definite refusal, unless its code is `outcome_unknown`.
        503 => {
            let problem = serde_json::from_slice::<serde_json::Value>(&response.body);
            let code = problem
                .ok()
                .and_then(|problem| Some(problem.get("code")?.as_str()?.to_owned()));
            code.is_some_and(|code| code != "outcome_unknown")
                && response.header("retry-after").is_some()
        }
        _ => false,
    }
}

/// The name of an entry in a run with this seed.
#[must_use]
pub fn entry_name(seed: u64, key: u32) -> String {
    format!("chaos-{seed:016x}-{key}")
}

/// Returns the content of the block with this name in a run with this seed.
#[must_use]
pub fn block_bytes(seed: u64, name: &str, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    ChaCha8Rng::seed_from_u64(xxh3_64_with_seed(name.as_bytes(), seed)).fill_bytes(&mut bytes);
    bytes
}

/// The amount and kind of load.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// The seed that decides the load's names, contents and order of operations.
    pub seed: u64,
    /// The number of concurrent clients.
    pub clients: u32,
    /// The number of operations that each client performs; fewer if the load is stopped.
    pub operations: u32,
    /// The number of entries that all clients contend for.
    pub keys: u32,
    /// The number of the first key that the clients contend for.
    pub first_key: u32,
    /// The number of blocks that each client writes and reads.
    pub blocks: u32,
    /// The size of each block of the load, in bytes.
    pub block_bytes: usize,
    /// The think time between two operations; without it, the load saturates the machine.
    pub think: Duration,
}

/// Runs the load to its end, or until `stop` is set, and records every response.
pub fn run(load: Load, targets: &[&dyn Traffic], record: &Recorder, stop: &AtomicBool) {
    std::thread::scope(|scope| {
        for client in 0..load.clients {
            scope.spawn(move || one_client(load, client, targets, record, stop));
        }
    });
}

fn one_client(
    load: Load,
    client: u32,
    targets: &[&dyn Traffic],
    record: &Recorder,
    stop: &AtomicBool,
) {
    let mut rng = Rng::new(load.seed ^ u64::from(client).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    for _ in 0..load.operations {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let Some(target) = rng.pick(targets).copied() else {
            return;
        };
        let key = u32::try_from(rng.below(u64::from(load.keys))).debug_unwrap_or(0);
        let key = load.first_key.saturating_add(key);
        let op = match rng.below(10) {
            0..5 => Op::Read,
            5..8 => Op::Write(record.fresh_value()),
            8 => Op::CompareAndSet {
                expected: None,
                value: record.fresh_value(),
            },
            _ => Op::Delete,
        };
        record.call(client, key, op, || target.entry(key, op));
        if load.blocks > 0 {
            std::thread::sleep(load.think);
            let block = rng.below(u64::from(load.blocks));
            touch_block(
                load,
                &format!("chaos-{:x}-{client}-{block}", load.seed),
                target,
                record,
            );
        }
        std::thread::sleep(load.think);
    }
}

/// Reads a block and verifies its bytes, or stores it if it is missing.
fn touch_block(load: Load, name: &str, target: &dyn Traffic, record: &Recorder) {
    match read_block(load.seed, name, load.block_bytes, target) {
        Ok(true) => record.block(Ok(())),
        Ok(false) => {
            target.block_put(name, &block_bytes(load.seed, name, load.block_bytes));
        }
        Err(wrong) => record.block(Err(wrong)),
    }
}

/// Reads a block and compares every byte; returns whether it was found.
///
/// # Errors
/// If the bytes differ from those that this name has in this run.
pub(crate) fn read_block(
    seed: u64,
    name: &str,
    length: usize,
    target: &dyn Traffic,
) -> Result<bool, WrongBytes> {
    let Some(bytes) = target.block_get(name) else {
        return Ok(false);
    };
    let expected = block_bytes(seed, name, length);
    if bytes == expected {
        return Ok(true);
    }
    let pairs = bytes.iter().zip(&expected);
    let right = pairs.take_while(|(is, should)| is == should).count();
    let is = bytes.len();
    let should = expected.len();
    Err(WrongBytes {
        name: name.to_owned(),
        what: format!("{is} of {should} bytes, wrong from byte {right}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, head: &str, body: &str) -> HttpResponse {
        HttpResponse {
            status,
            head: head.to_owned(),
            body: body.as_bytes().to_vec(),
        }
    }

    #[test]
    fn only_definite_refusals_count_as_not_done() {
        let rows = [
            (400, "", "", true),
            (429, "retry-after: 1", "", true),
            (507, "", "", true),
            (503, "retry-after: 1", r#"{"code":"slot_moved"}"#, true),
            (
                503,
                "retry-after: 1",
                r#"{"code":"outcome_unknown"}"#,
                false,
            ),
            (503, "", r#"{"code":"slot_moved"}"#, false),
            (503, "retry-after: 1", "torn", false),
            (504, "retry-after: 1", r#"{"code":"deadline"}"#, false),
            (500, "", "", false),
        ];
        for (status, head, body, certain) in rows {
            let response = response(status, head, body);
            assert_eq!(
                is_certainly_not_done(status, &response),
                certain,
                "{response:?}"
            );
        }
    }

    /// A mock that returns a fixed block.
    struct FixedBlock(Option<Vec<u8>>);

    impl Traffic for FixedBlock {
        fn entry(&self, _: u32, _: Op) -> Result<Outcome, WrongBytes> {
            Ok(Outcome::Refused)
        }

        fn block_put(&self, _: &str, _: &[u8]) -> bool {
            true
        }

        fn block_get(&self, _: &str) -> Option<Vec<u8>> {
            self.0.clone()
        }
    }

    #[test]
    fn every_byte_of_a_block_is_compared() {
        let right = block_bytes(7, "name", 100);
        assert_eq!(read_block(7, "name", 100, &FixedBlock(None)), Ok(false));
        assert_eq!(
            read_block(7, "name", 100, &FixedBlock(Some(right.clone()))),
            Ok(true)
        );
        let mut flipped = right.clone();
        flipped[99] ^= 1;
        let wrong = read_block(7, "name", 100, &FixedBlock(Some(flipped))).unwrap_err();
        assert!(wrong.what.contains("wrong from byte 99"), "{wrong}");
        for other in [
            block_bytes(8, "name", 100),
            block_bytes(7, "mane", 100),
            right[..99].to_vec(),
        ] {
            assert!(read_block(7, "name", 100, &FixedBlock(Some(other))).is_err());
        }
    }
}
