//! Runs Redis commands, transactions and scripts against a listener and a cluster of one in this process.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use ultrakv_cluster::storage::Folders;

use redis::{Connection, Value};
use tokio::runtime::Runtime;
use ultrakv_actors::{Node, NodePlan};
use ultrakv_cluster::{ClusterHandle, ClusterPlan};
use ultrakv_config::{Rate, Settings};
use ultrakv_gateway_core::auth::{Access, ListenerKind};
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_core::limits::Limits;
use ultrakv_gateway_core::limits::rate::RateGate;
use ultrakv_gateway_core::server::{BoundListener, ListenerPlan, OpenConnections, RunningListener};

use super::{RespProtocol, command};
use crate::KvState;

const TRANSCRIPT: &str = include_str!("tests/transcript.txt");
const TIMEOUT: Duration = Duration::from_secs(120);

struct Server {
    address: SocketAddr,
    _parts: (RunningListener, Node, Runtime),
}

impl Server {
    fn start() -> Self {
        let mut settings = Settings::default();
        settings.cache.bytes_max = 256 << 20;
        settings.limits.service_rate = Rate::per_minute(10_000_000);
        settings.limits.request_timeout = TIMEOUT;
        let (settings, runtime) = (Arc::new(settings), Runtime::new().unwrap());
        let plan = NodePlan::from_settings(&settings.cache).unwrap();
        let node = runtime.block_on(Node::start(plan)).unwrap();
        let plan = ClusterPlan::from_settings(&settings, "test");
        let cluster = runtime
            .block_on(ClusterHandle::start(plan, Folders::default(), &node))
            .unwrap();
        let (clock, entered) = (node.clock().clone(), runtime.enter());
        let gate = Gate {
            access: Access::of(&settings, &mut Vec::new()).unwrap(),
            rates: RateGate::new(ListenerKind::Http, &settings, Arc::new(cluster.clone())),
            limits: Limits::new(ListenerKind::Http, clock.clone(), &settings.limits),
            clock: clock.clone(),
        };
        let bound = BoundListener::bind(ListenerPlan {
            name: "resp",
            bind: ([127, 0, 0, 1], 0).into(),
            tls: None,
            connections_max: 16,
            header_timeout: TIMEOUT,
            request_timeout: TIMEOUT,
            connections: OpenConnections::default(),
        });
        let socket = bound.unwrap().listen().unwrap();
        let address = socket.address();
        let protocol = RespProtocol::new(KvState::new(cluster, settings, None), gate, address);
        let listener = socket.open_for(Arc::new(protocol), RespProtocol::FULL, clock);
        drop(entered);
        Self {
            address,
            _parts: (listener, node, runtime),
        }
    }

    fn connect(&self) -> Connection {
        let client = redis::Client::open(format!("redis://{}", self.address));
        let connection = client.unwrap().get_connection().unwrap();
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection
    }
}

/// Sends a command whose arguments are words, or texts in backticks. Returns the reply as the transcript has it.
fn send(connection: &mut Connection, line: &str) -> String {
    let mut command = redis::Cmd::new();
    for (index, part) in line.split('`').enumerate() {
        match index % 2 {
            0 => command.arg(Vec::from_iter(part.split_whitespace())),
            _ => command.arg(part),
        };
    }
    let packed = command.get_packed_command();
    connection.send_packed_command(&packed).unwrap();
    format_reply(&connection.recv_response().unwrap())
}

fn format_reply(value: &Value) -> String {
    match value {
        Value::Nil => "nil".to_owned(),
        Value::Okay => "OK".to_owned(),
        Value::Int(number) => number.to_string(),
        Value::SimpleString(text) => text.clone(),
        Value::BulkString(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::Array(items) => {
            let items = Vec::from_iter(items.iter().map(format_reply));
            format!("[{}]", items.join(" "))
        }
        Value::ServerError(error) => format!("{} {}", error.code(), error.details().unwrap_or("")),
        other => panic!("not a reply of RESP 2: {other:?}"),
    }
}

fn exchanges() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = TRANSCRIPT.lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_once(" => ").unwrap())
}

#[test]
fn replies_are_those_of_the_transcript() {
    let (server, mut wrong) = (Server::start(), Vec::new());
    let mut connection = server.connect();
    for (command, expected) in exchanges() {
        let reply = send(&mut connection, command);
        if reply != expected {
            wrong.push(format!("{command} => {reply}, not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_transcript_has_every_command_on_data() {
    let names = exchanges().filter_map(|(line, _)| line.split(' ').next());
    let names = BTreeSet::from_iter(names.map(str::to_lowercase));
    let on_data = command::all().filter(|it| it.run.is_some() && it.layout != command::Keys::Zero);
    let absent = Vec::from_iter(on_data.map(|it| it.name).filter(|it| !names.contains(*it)));
    assert!(absent.is_empty(), "{absent:?}");
}

#[test]
fn a_write_to_a_watched_key_cancels_the_transaction() {
    let server = Server::start();
    let (mut one, mut other) = (server.connect(), server.connect());
    assert_eq!(send(&mut one, "WATCH a"), "OK");
    assert_eq!(send(&mut other, "SET a other"), "OK");
    let replies = ["MULTI", "MSET a one b one", "EXEC", "MGET a b"].map(|it| send(&mut one, it));
    assert_eq!(replies, ["OK", "QUEUED", "nil", "[\"other\" nil]"]);
}

#[test]
fn concurrent_transactions_across_slots_lose_no_update() {
    let server = Server::start();
    let transfer = "EVAL `return redis.call('decr', KEYS[1]) + redis.call('incr', KEYS[2])` 2 a b";
    std::thread::scope(|scope| {
        for mut connection in [(); 4].map(|()| server.connect()) {
            scope.spawn(move || {
                for _ in 0..25 {
                    assert_eq!(send(&mut connection, transfer), "0");
                }
            });
        }
    });
    let totals = send(&mut server.connect(), "MGET a b");
    assert_eq!(totals, "[\"-100\" \"100\"]");
}

#[test]
fn a_value_larger_than_an_entry_is_replaced_whole() {
    let server = Server::start();
    let mut connection = server.connect();
    let mut run = |line: &str| send(&mut connection, line);
    assert_eq!(run("SETRANGE large 3000000 end"), "3000003");
    assert_eq!(run("GETRANGE large -4 -1"), "\"\\x00end\"");
    assert_eq!(run("SET large small"), "OK");
    assert_eq!(run("GET large"), "\"small\"");
    assert_eq!(run("DBSIZE"), "1");
}

#[test]
fn an_expiry_time_is_kept_to_the_millisecond() {
    const AT: &str = "4102444800123";
    let server = Server::start();
    let mut connection = server.connect();
    let mut run = |line: &str| send(&mut connection, line);
    assert_eq!(run(&format!("SET a 0 PXAT {AT}")), "OK");
    let both = "EVAL `redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])` 2 a";
    for _ in 0..50 {
        for change in [
            "INCR a".to_owned(),
            format!("{both} {{a}}b"),
            format!("{both} b"),
        ] {
            run(&change);
            assert_eq!(run("PEXPIRETIME a"), AT, "{change}");
        }
    }
    assert_eq!(run("GET a"), "\"150\"");
}

#[test]
fn a_collection_that_is_rewritten_in_parts_keeps_every_change() {
    let server = Server::start();
    let mut connection = server.connect();
    let mut run = |line: &str| send(&mut connection, line);
    for count in 1..=40 {
        let value = "v".repeat(100_000 + count);
        run(&format!("HSET hash {} {value}", count % 12));
        assert_eq!(run("HINCRBY hash count 1"), count.to_string());
    }
    // A transaction that fails after a change makes the next one decode the stored value.
    let failing = "EVAL `redis.call('hset', KEYS[1], 'count', 0) return ('x'):rep(2^27)` 1 hash";
    assert!(run(failing).contains("script_stopped"));
    assert_eq!(run("HGET hash count"), "\"40\"");
    for count in 29..=40 {
        assert_eq!(
            run(&format!("HSTRLEN hash {}", count % 12)),
            (100_000 + count).to_string()
        );
    }
}

#[test]
fn a_script_passes_on_any_number_of_arguments() {
    let server = Server::start();
    let mut connection = server.connect();
    let push = "EVAL `return redis.call('rpush', KEYS[1], unpack(ARGV))` 1";
    for count in (12..20).chain([7_000]) {
        let line = format!("{push} list-{count} {}", "x ".repeat(count));
        assert_eq!(send(&mut connection, &line), count.to_string());
    }
}

#[test]
fn a_decoded_collection_is_not_used_after_its_key_was_deleted() {
    let server = Server::start();
    let mut connection = server.connect();
    let mut run = |line: &str| send(&mut connection, line);
    let fill = format!("HSET key field old large {}", "v".repeat(2_000));
    // On the old hash, these would be an append, no change, and an error.
    for command in [
        "HSET key field new",
        "HSET key field old",
        "SADD key member",
    ] {
        let replies = [fill.as_str(), "HLEN key", "DEL key", command, "DEL key"].map(&mut run);
        assert_eq!(replies, ["2", "2", "1", "1", "1"], "{command}");
    }
}
