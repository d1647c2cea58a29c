//! `ultrakv import`: copies the keys of a Redis server into entries, through the HTTP API.

use std::time::Duration;

use futures::future::try_join_all;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use redis::{Connection, FromRedisValue, RedisError};
use reqwest::StatusCode;
use serde::Serialize;
use ultrakv_actors::{Clock, Deadline};
use ultrakv_base::to_u64;
use ultrakv_cluster::entry::{GUARD_MARK, RECORD_BYTES_MAX};
use ultrakv_gateway::{database_salt, redis_entry};

use crate::args::ImportArguments;
use crate::client::{NodeClient, one_line, read_token};
use crate::exit::{Failure, Status};
use crate::progress::Gauge;
use crate::{format, output};

/// Keys that are read in one pipeline and written concurrently.
const BATCH_KEYS: usize = 32;
/// The most retries of a request to a busy or rate-limiting node; together they take about a minute.
const RETRIES_MAX: u32 = 120;
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The longest name that the HTTP API takes.
const KEY_BYTES_MAX: usize = 512;

/// The largest Redis string that is imported, which is the limit of the node's Redis listener.
const STRING_BYTES_MAX: usize = 64 << 20;
const COLLECTION_BYTES_MAX: usize = 4 << 20;

/// A key, its type, and its length in bytes or elements.
type Listed<'k> = (&'k Vec<u8>, &'static Kind, usize);

/// A Redis value type, and the commands that measure and read it. The key is inserted after the command name.
struct Kind {
    name: &'static str,
    length: &'static str,
    read: &'static str,
}

#[rustfmt::skip]
const KINDS: [Kind; 5] = [
    Kind { name: "string", length: "STRLEN", read: "GET" },
    Kind { name: "hash", length: "HLEN", read: "HGETALL" },
    Kind { name: "list", length: "LLEN", read: "LRANGE 0 -1" },
    Kind { name: "set", length: "SCARD", read: "SMEMBERS" },
    Kind { name: "zset", length: "ZCARD", read: "ZRANGE 0 -1 WITHSCORES" },
];

#[derive(Default, Serialize)]
struct Report {
    copied: u64,
    /// Keys whose entry exists already.
    existing: u64,
    /// Keys that expired or were deleted during the import.
    gone: u64,
    skipped: u64,
}

struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
    expires: Option<Deadline>,
}

struct Import<'a> {
    arguments: &'a ImportArguments,
    source: Connection,
    target: NodeClient,
    clock: Clock,
    gauge: Gauge,
    report: Report,
}

pub(super) async fn run(arguments: &ImportArguments) -> Result<(), Failure> {
    let node = &arguments.client;
    let token_file = node.token_file.as_deref();
    let token = token_file.map(|path| read_token(path, arguments.service.as_deref()));
    let token = token.transpose()?;
    let mut import = Import {
        arguments,
        target: NodeClient::new(&node.url, "--url", token, node.timeout, &node.trust)?,
        source: connect(&arguments.source, node.timeout)?,
        clock: Clock::machine(),
        gauge: Gauge::new("{bar:40} {pos}/{len} keys", "read"),
        report: Report::default(),
    };
    let report = import.copy_all().await.map(|()| import.report)?;
    drop(import.gauge);
    output::result(node.output, &report, || {
        let row = |name: &str, count| vec![name.to_owned(), format::count(count)];
        output::print_text_table(&[
            row("copied", report.copied),
            row("existing, not replaced", report.existing),
            row("expired or deleted meanwhile", report.gone),
            row("skipped", report.skipped),
        ])
    })?;
    match report.skipped {
        0 => Ok(()),
        _ => Err(Failure::reported(Status::Failed)),
    }
}

/// Connects to the source Redis server. Errors never repeat the URL, which may hold a password.
fn connect(url: &str, timeout: Duration) -> Result<Connection, Failure> {
    let client = redis::Client::open(url).map_err(|_| {
        Failure::new(Status::Usage, "the source is not a Redis URL")
            .code("import_url_invalid")
            .hint("use a URL such as redis://127.0.0.1:6379/0")
    })?;
    let connection = client.get_connection_with_timeout(timeout);
    let connection = connection.map_err(source_failed)?;
    connection
        .set_read_timeout(Some(timeout))
        .and_then(|()| connection.set_write_timeout(Some(timeout)))
        .map_err(source_failed)?;
    Ok(connection)
}

fn source_failed(error: RedisError) -> Failure {
    let status = if error.is_io_error() {
        Status::Unreachable
    } else {
        Status::Failed
    };
    let message = format!("the source failed: {}", one_line(&error.to_string()));
    Failure::new(status, message)
        .code("import_source_failed")
        .hint("check the address and the password in the URL; an import can be repeated")
}

impl Import<'_> {
    async fn copy_all(&mut self) -> Result<(), Failure> {
        let total = redis::cmd("DBSIZE").query::<u64>(&mut self.source);
        let total = total.map_err(source_failed)?;
        let mut seen = 0;
        let mut cursor = 0_u64;
        loop {
            let mut scan = redis::cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(&self.arguments.pattern);
            let page = scan.arg("COUNT").arg(1_000).query(&mut self.source);
            let (next, keys): (u64, Vec<Vec<u8>>) = page.map_err(source_failed)?;
            for keys in keys.chunks(BATCH_KEYS) {
                // A large value is copied alone, which bounds the memory on both sides.
                let are_small =
                    |one: &Listed<'_>, other: &Listed<'_>| one.2.max(other.2) <= RECORD_BYTES_MAX;
                for listed in self.list(keys)?.chunk_by(are_small) {
                    self.copy(listed).await?;
                }
                seen += to_u64(keys.len());
                self.gauge.show(seen.min(total), total);
            }
            cursor = next;
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    async fn copy(&mut self, listed: &[Listed<'_>]) -> Result<(), Failure> {
        let entries = self.read(listed)?;
        for status in try_join_all(entries.iter().map(|entry| self.write(entry))).await? {
            match status {
                None => self.report.gone += 1,
                Some(StatusCode::PRECONDITION_FAILED) => self.report.existing += 1,
                Some(_) => self.report.copied += 1,
            }
        }
        Ok(())
    }

    /// Runs one command per key in a pipeline, and returns the replies.
    fn each<'k, T: FromRedisValue>(
        &mut self,
        commands: impl Iterator<Item = (&'static str, &'k Vec<u8>)>,
    ) -> Result<Vec<T>, Failure> {
        let mut pipeline = redis::pipe();
        for (command, key) in commands {
            let mut parts = command.split(' ');
            pipeline
                .cmd(parts.next().unwrap_or(command))
                .arg(key.as_slice());
            parts.for_each(|argument| _ = pipeline.arg(argument));
        }
        if pipeline.is_empty() {
            return Ok(Vec::new());
        }
        pipeline.query(&mut self.source).map_err(source_failed)
    }

    /// Returns the keys that can become entries. The others are counted and reported.
    fn list<'k>(&mut self, keys: &'k [Vec<u8>]) -> Result<Vec<Listed<'k>>, Failure> {
        let kinds = self.each::<String>(keys.iter().map(|key| ("TYPE", key)))?;
        let mut known = Vec::new();
        for (key, kind) in keys.iter().zip(kinds) {
            match KINDS.iter().find(|it| it.name == kind) {
                Some(kind) if is_name(key) => known.push((key, kind)),
                Some(_) => self.skip(
                    key,
                    "its name is not 1 to 512 bytes of UTF-8, or is . or ..",
                ),
                None if kind == "none" => self.report.gone += 1,
                None => self.skip(key, &format!("it is a {}", one_line(&kind))),
            }
        }
        let lengths = self.each::<usize>(known.iter().map(|(key, kind)| (kind.length, *key)))?;
        let listed = known
            .into_iter()
            .zip(lengths)
            .map(|((key, kind), length)| (key, kind, length));
        Ok(listed
            .filter(|&(key, kind, length)| self.fits(key, kind, length))
            .collect())
    }

    fn read(&mut self, listed: &[Listed<'_>]) -> Result<Vec<Entry>, Failure> {
        let values =
            self.each::<redis::Value>(listed.iter().map(|(key, kind, _)| (kind.read, *key)))?;
        let ttls = self.each::<i64>(listed.iter().map(|(key, ..)| ("PTTL", *key)))?;
        let mut entries = Vec::new();
        for ((&(key, kind, _), value), ttl_ms) in listed.iter().zip(values).zip(ttls) {
            let elements = flatten(value);
            // PTTL answers -2 for a missing key, and -1 for one without a TTL.
            let exists = ttl_ms != -2 && !elements.is_empty();
            let Some(value) = redis_entry(kind.name, elements).filter(|_| exists) else {
                self.report.gone += 1;
                continue;
            };
            if self.fits(key, kind, value.len()) {
                let ttl = u64::try_from(ttl_ms).ok().map(Duration::from_millis);
                let key = key.clone();
                let expires = ttl.map(|ttl| self.clock.deadline(ttl));
                entries.push(Entry {
                    key,
                    value,
                    expires,
                });
            }
        }
        Ok(entries)
    }

    /// Whether a value is within the limit for its type. If not, the key is reported as skipped.
    fn fits(&mut self, key: &[u8], kind: &Kind, value_bytes: usize) -> bool {
        let bytes_max = match kind.name {
            "string" => STRING_BYTES_MAX,
            _ => COLLECTION_BYTES_MAX,
        };
        if value_bytes > bytes_max {
            self.skip(key, &format!("it is larger than {} MiB", bytes_max >> 20));
        }
        value_bytes <= bytes_max
    }

    fn skip(&mut self, key: &[u8], reason: &str) {
        self.report.skipped += 1;
        let key = one_line(&key.escape_ascii().to_string());
        self.gauge.println(&format!("skipped \"{key}\": {reason}"));
    }

    /// Writes an entry and returns the HTTP status, or `None` if the entry expired first.
    async fn write(&self, entry: &Entry) -> Result<Option<StatusCode>, Failure> {
        let service = self.arguments.service.as_deref();
        let replace = self.arguments.replace;
        let mut headers = Vec::from_iter(service.map(|name| ("x-ultrakv-service", name)));
        let salt = database_salt(self.arguments.database);
        headers.extend(salt.as_deref().map(|salt| ("x-ultrakv-salt", salt)));
        headers.extend((!replace).then_some(("if-none-match", "*")));
        let name = percent_encode(&entry.key, NON_ALPHANUMERIC);
        let mut retries = 0;
        let has_parts = entry.key.len() + entry.value.len() > RECORD_BYTES_MAX
            || entry.value.starts_with(GUARD_MARK);
        let parts = if has_parts { "parts=true&" } else { "" };
        loop {
            let ttl_ms = entry.expires.map(|at| self.clock.remaining(at).as_millis());
            let path = match ttl_ms {
                None => format!("/v1/kv/entries/{name}?{parts}class=policy"),
                Some(0) => return Ok(None),
                Some(ms) => format!("/v1/kv/entries/{name}?{parts}class=policy&ttl_ms={ms}"),
            };
            let put = self.target.put_bytes(&path, &headers, entry.value.clone());
            let response = put.await?;
            // A write that may have been applied is never resent.
            let code = response
                .body
                .get("code")
                .and_then(serde_json::Value::as_str);
            let may_retry = retries < RETRIES_MAX && code != Some("outcome_unknown");
            match response.status {
                StatusCode::OK | StatusCode::PRECONDITION_FAILED => {
                    return Ok(Some(response.status));
                }
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE if may_retry => {
                    retries += 1;
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                _ => return Err(response.refusal()),
            }
        }
    }
}

/// The strings of a reply in RESP 2 or 3.
fn flatten(value: redis::Value) -> Vec<Vec<u8>> {
    use redis::Value::{Array, BulkString, Double, Map, Set};
    match value {
        BulkString(bytes) => vec![bytes],
        Double(number) => vec![number.to_string().into_bytes()],
        Array(items) | Set(items) => items.into_iter().flat_map(flatten).collect(),
        Map(pairs) => pairs
            .into_iter()
            .flat_map(<[_; 2]>::from)
            .flat_map(flatten)
            .collect(),
        _ => Vec::new(),
    }
}

/// Whether a key can be the last segment of an entry's URL.
fn is_name(key: &[u8]) -> bool {
    let is_text = std::str::from_utf8(key).is_ok_and(|key| !matches!(key, "" | "." | ".."));
    is_text && key.len() <= KEY_BYTES_MAX
}
