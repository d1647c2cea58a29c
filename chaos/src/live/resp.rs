//! Load through the Redis listener: pipelined reads and writes, increments and transactions.
//!
//! The reads and writes use the entries and the history of the HTTP load. Increments are checked as their replies arrive.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use redis::{Connection, Pipeline, RedisResult, Value};
use ultrakv_base::DebugUnwrap as _;

use super::load::{HttpTraffic, Load, entry_name};
use super::record::{Recorder, WrongBytes};
use crate::history::{Op, Outcome};
use crate::rng::Rng;

/// The port of every node's Redis listener.
pub(super) const PORT: u16 = 7804;
/// The ids of the Redis clients in the history.
const CLIENTS: [u32; 2] = [800, 801];
/// The history id of the client that reads after the load has ended.
const LAST_CLIENT: u32 = 802;
/// Commands in one pipeline.
const WINDOW_COMMANDS: usize = 4;
/// Errors that guarantee that nothing was written.
const REFUSALS: [&str; 2] = ["entry_unavailable:", "busy:"];

/// The Redis clients of one round.
pub(super) struct RespLoad {
    load: Load,
    /// A counter of one key, incremented by `INCR`.
    single: Counter,
    /// Two keys of one slot, incremented together by `MULTI` and `EXEC`.
    pair: Counter,
}

impl RespLoad {
    pub(super) fn new(load: Load) -> Self {
        let tag = entry_name(load.seed, load.first_key);
        let counter = |names: &[&str]| {
            let keys = names.iter().map(|name| format!("{{{tag}}}-{name}"));
            Counter {
                keys: keys.collect(),
                tally: Mutex::default(),
            }
        };
        Self {
            load,
            single: counter(&["single"]),
            pair: counter(&["left", "right"]),
        }
    }

    /// Runs the Redis clients until `stop` is set.
    pub(super) fn run(&self, nodes: &[(usize, HttpTraffic)], record: &Recorder, stop: &AtomicBool) {
        std::thread::scope(|scope| {
            for client in CLIENTS {
                scope.spawn(move || {
                    let mut rng = Rng::new(self.load.seed ^ (u64::from(client) << 32));
                    while !stop.load(Ordering::Relaxed) {
                        if let Some((_, node)) = rng.pick(nodes) {
                            self.step(client, node, &mut rng, record);
                        }
                        std::thread::sleep(self.load.think * 2);
                    }
                });
            }
        });
    }

    fn step(&self, client: u32, node: &HttpTraffic, rng: &mut Rng, record: &Recorder) {
        let Ok(mut connection) = connect(node) else {
            return;
        };
        let ops = [(); WINDOW_COMMANDS].map(|()| {
            let key = u32::try_from(rng.below(u64::from(self.load.keys))).debug_unwrap_or(0);
            let op = match rng.below(2) {
                0 => Op::Read,
                _ => Op::Write(record.fresh_value()),
            };
            (self.load.first_key.saturating_add(key), op)
        });
        match rng.below(3) {
            0 => window(&mut connection, node, client, &ops, record),
            1 => self.single.increment(&mut connection, record),
            _ => self.pair.increment(&mut connection, record),
        };
    }

    /// Reads every entry and increments both counters, which reveals what a fault lost. Returns whether all of it succeeded.
    pub(super) fn verify(&self, node: &HttpTraffic, record: &Recorder) -> bool {
        let keys = (self.load.first_key..).zip(0..self.load.keys);
        let reads: Vec<_> = keys.map(|(key, _)| (key, Op::Read)).collect();
        connect(node).is_ok_and(|mut connection| {
            window(&mut connection, node, LAST_CLIENT, &reads, record)
                && self.single.increment(&mut connection, record)
                && self.pair.increment(&mut connection, record)
        })
    }
}

fn connect(node: &HttpTraffic) -> RedisResult<Connection> {
    let address = SocketAddr::new(node.http().address.ip(), PORT);
    let within = node.http().within;
    let token = node.http().token.as_deref().unwrap_or_default();
    let client = redis::Client::open(format!("redis://:{token}@{address}"))?;
    let connection = client.get_connection_with_timeout(within)?;
    connection.set_read_timeout(Some(within))?;
    connection.set_write_timeout(Some(within))?;
    Ok(connection)
}

/// The replies to the pipeline, up to the first one that does not arrive.
fn send(connection: &mut Connection, pipeline: &Pipeline) -> Vec<Value> {
    let count = pipeline.len() + 2 * usize::from(pipeline.is_transaction());
    let sent = connection.send_packed_command(&pipeline.get_packed_pipeline());
    let replies = (0..count).map_while(|_| {
        sent.as_ref().ok()?;
        connection.recv_response().ok()
    });
    replies.collect()
}

fn is_refusal(reply: &Value) -> bool {
    let Value::ServerError(error) = reply else {
        return false;
    };
    let text = error.details().unwrap_or_default();
    REFUSALS.iter().any(|code| text.starts_with(code))
}

/// Sends reads and writes in one pipeline, and records them as concurrent calls. Returns whether all succeeded.
fn window(
    connection: &mut Connection,
    node: &HttpTraffic,
    client: u32,
    ops: &[(u32, Op)],
    record: &Recorder,
) -> bool {
    let mut pipeline = redis::pipe();
    let mut calls = Vec::new();
    for &(key, op) in ops {
        let Some(id) = record.invoke(client, key, op) else {
            return false;
        };
        calls.push((id, key, op));
        let name = entry_name(node.seed, key);
        match op {
            Op::Write(value) => pipeline
                .cmd("SET")
                .arg(name)
                .arg(node.value_text(key, value)),
            _ => pipeline.cmd("GET").arg(name),
        };
    }
    let mut succeeded = 0;
    for ((id, key, op), reply) in calls.into_iter().zip(send(connection, &pipeline)) {
        let outcome = match (op, &reply) {
            (Op::Read, Value::Nil) => Ok(Outcome::Value(None)),
            (Op::Read, Value::BulkString(bytes)) => {
                node.value_of(key, bytes).map(Some).map(Outcome::Value)
            }
            (Op::Write(_), Value::Okay) => Ok(Outcome::Done),
            _ if is_refusal(&reply) => Ok(Outcome::Refused),
            (_, Value::ServerError(_)) => Ok(Outcome::Unknown),
            _ => Err(WrongBytes {
                name: entry_name(node.seed, key),
                what: format!("{reply:?} in reply to {op:?}"),
            }),
        };
        succeeded += usize::from(matches!(outcome, Ok(Outcome::Done | Outcome::Value(_))));
        record.complete(id, outcome);
    }
    succeeded == ops.len()
}

/// A Redis counter under test: keys that are only ever incremented, all at once.
struct Counter {
    keys: Vec<String>,
    tally: Mutex<Tally>,
}

impl Counter {
    /// Increments the Redis counter, and returns whether that was acknowledged.
    fn increment(&self, connection: &mut Connection, record: &Recorder) -> bool {
        let mut pipeline = redis::pipe();
        for key in &self.keys {
            pipeline.cmd("INCR").arg(key);
        }
        // `MULTI` and the queued commands have replies of their own.
        let mut skipped = 0;
        if self.keys.len() > 1 {
            pipeline.atomic();
            skipped = self.keys.len() + 1;
        }
        let floor = self.tally.lock().begin();
        let Some(reply) = send(connection, &pipeline).into_iter().nth(skipped) else {
            return false;
        };
        let checked = self.tally.lock().end(floor, &reply);
        if let Err(what) = checked {
            let name = self.keys.join(" and ");
            record.wrong(WrongBytes { name, what });
        }
        !matches!(reply, Value::ServerError(_))
    }
}

/// The clients' record of their operations on one Redis counter.
#[derive(Default)]
struct Tally {
    /// The number of increments that were sent and not refused, and so may have been applied.
    possible: i64,
    /// The counter values that the replies contained.
    seen: BTreeSet<i64>,
}

impl Tally {
    /// Counts an increment before it is sent, and returns the value that its result must exceed.
    fn begin(&mut self) -> i64 {
        self.possible += 1;
        self.seen.last().copied().unwrap_or(0)
    }

    fn end(&mut self, floor: i64, reply: &Value) -> Result<(), String> {
        let value = match reply {
            Value::ServerError(_) => {
                self.possible -= i64::from(is_refusal(reply));
                return Ok(());
            }
            Value::Int(value) => *value,
            Value::Array(values) => match values.as_slice() {
                [Value::Int(left), Value::Int(right)] if left == right => *left,
                _ => return Err(format!("a partial transaction: {reply:?}")),
            },
            _ => return Err(format!("{reply:?} in reply to an increment")),
        };
        if value <= floor || !self.seen.insert(value) {
            return Err(format!("a lost increment: {value} was reached before"));
        }
        if value > self.possible {
            return Err(format!(
                "{value} after at most {} increments",
                self.possible
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the replies to increments that were sent one after the other.
    fn check(replies: &[&str]) -> Result<(), String> {
        let mut tally = Tally::default();
        replies.iter().try_for_each(|reply| {
            let reply = redis::parse_redis_value(format!("{reply}\r\n").as_bytes()).unwrap();
            let floor = tally.begin();
            tally.end(floor, &reply)
        })
    }

    #[test]
    fn lost_doubled_and_partial_increments_are_found() {
        let unknown = "-ERR outcome_unknown: x";
        let refused = "-ERR entry_unavailable: x";
        assert_eq!(check(&[":1", unknown, ":3", unknown, ":4"]), Ok(()));
        assert_eq!(check(&[refused, "*2\r\n:1\r\n:1"]), Ok(()));
        let rows: [(&[&str], &str); 4] = [
            (&[unknown, ":2", ":1"], "lost"),
            (&[":1", ":3"], "at most 2"),
            (&[refused, ":2"], "at most 1"),
            (&[unknown, "*2\r\n:2\r\n:1"], "partial"),
        ];
        for (replies, expected) in rows {
            let found = check(replies).unwrap_err();
            assert!(found.contains(expected), "{found}");
        }
    }
}
