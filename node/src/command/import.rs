//! `ultrakv import`: copies the string keys of a Redis server into entries, through the HTTP API.

use std::time::Duration;

use futures::future::try_join_all;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use redis::{Connection, FromRedisValue, RedisError};
use reqwest::StatusCode;
use serde::Serialize;
use ultrakv_actors::{Clock, Deadline};
use ultrakv_cluster::entry::RECORD_BYTES_MAX;

use crate::args::ImportArguments;
use crate::client::{NodeClient, one_line, read_token};
use crate::exit::{Failure, Status};
use crate::progress::Gauge;
use crate::{format, output};

/// Keys that are read in one pipeline and written concurrently.
const BATCH_KEYS: usize = 32;
/// A node that is busy, or that limits the rate, is asked again for about a minute.
const RETRIES_MAX: u32 = 120;
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The longest name that the HTTP API takes.
const KEY_BYTES_MAX: usize = 512;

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
        output::print_words(&[
            row("copied", report.copied),
            row("existing, not replaced", report.existing),
            row("expired or deleted meanwhile", report.gone),
            row("skipped", report.skipped),
        ])
    })?;
    match report.skipped {
        0 => Ok(()),
        _ => Err(Failure::told(Status::Failed)),
    }
}

/// Errors never repeat the URL, which may hold a password.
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
        let (total, mut seen, mut cursor) = (total.map_err(source_failed)?, 0, 0_u64);
        loop {
            let mut scan = redis::cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(&self.arguments.pattern);
            let page = scan.arg("COUNT").arg(1_000).query(&mut self.source);
            let (next, keys): (u64, Vec<Vec<u8>>) = page.map_err(source_failed)?;
            for keys in keys.chunks(BATCH_KEYS) {
                let entries = self.read(keys)?;
                let writes = entries.iter().map(|entry| self.write(entry));
                for status in try_join_all(writes).await? {
                    match status {
                        None => self.report.gone += 1,
                        Some(StatusCode::PRECONDITION_FAILED) => self.report.existing += 1,
                        Some(_) => self.report.copied += 1,
                    }
                }
                seen += u64::try_from(keys.len()).unwrap_or(0);
                self.gauge.show(seen.min(total), total);
            }
            cursor = next;
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    /// The reply to a command for each key.
    fn each<T: FromRedisValue>(
        &mut self,
        command: &str,
        keys: &[Vec<u8>],
    ) -> Result<Vec<T>, Failure> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.cmd(command).arg(key.as_slice());
        }
        pipeline.query(&mut self.source).map_err(source_failed)
    }

    /// The keys that can become entries. The others are counted and listed.
    fn read(&mut self, keys: &[Vec<u8>]) -> Result<Vec<Entry>, Failure> {
        let mut strings = Vec::new();
        for (key, kind) in keys.iter().zip(self.each::<String>("TYPE", keys)?) {
            match kind.as_str() {
                "none" => self.report.gone += 1,
                "string" if is_name(key) => strings.push(key.clone()),
                "string" => self.skip(
                    key,
                    "its name is not 1 to 512 bytes of UTF-8, or is . or ..",
                ),
                _ => self.skip(key, &format!("it is a {}", one_line(&kind))),
            }
        }
        let (lengths, mut fitting) = (self.each::<usize>("STRLEN", &strings)?, Vec::new());
        for (key, length) in strings.into_iter().zip(lengths) {
            if key.len().saturating_add(length) <= RECORD_BYTES_MAX {
                fitting.push(key);
            } else {
                self.skip(&key, "it is larger than 1 MiB");
            }
        }
        let values = self.each::<Option<Vec<u8>>>("GET", &fitting)?;
        let ttls = self.each::<i64>("PTTL", &fitting)?;
        let mut entries = Vec::new();
        for ((key, value), ttl_ms) in fitting.into_iter().zip(values).zip(ttls) {
            // PTTL answers -2 for a missing key, and -1 for one without a TTL.
            let Some(value) = value.filter(|_| ttl_ms != -2) else {
                self.report.gone += 1;
                continue;
            };
            let ttl = u64::try_from(ttl_ms).ok().map(Duration::from_millis);
            let expires = ttl.map(|ttl| self.clock.deadline(ttl));
            entries.push(Entry {
                key,
                value,
                expires,
            });
        }
        Ok(entries)
    }

    fn skip(&mut self, key: &[u8], reason: &str) {
        self.report.skipped += 1;
        let key = one_line(&key.escape_ascii().to_string());
        self.gauge.note(&format!("skipped \"{key}\": {reason}"));
    }

    /// The status of the write; none if the entry expired first.
    async fn write(&self, entry: &Entry) -> Result<Option<StatusCode>, Failure> {
        let (service, replace) = (self.arguments.service.as_deref(), self.arguments.replace);
        let mut headers = Vec::from_iter(service.map(|name| ("x-ultrakv-service", name)));
        headers.extend((!replace).then_some(("if-none-match", "*")));
        let (name, mut retries) = (percent_encode(&entry.key, NON_ALPHANUMERIC), 0);
        loop {
            let ttl_ms = entry.expires.map(|at| self.clock.remaining(at).as_millis());
            let path = match ttl_ms {
                None => format!("/v1/kv/entries/{name}"),
                Some(0) => return Ok(None),
                Some(ms) => format!("/v1/kv/entries/{name}?ttl_ms={ms}"),
            };
            let put = self.target.put_bytes(&path, &headers, entry.value.clone());
            let answer = put.await?;
            // A write that may have been applied is never resent.
            let code = answer.body.get("code").and_then(serde_json::Value::as_str);
            let may_retry = retries < RETRIES_MAX && code != Some("outcome_unknown");
            match answer.status {
                StatusCode::OK | StatusCode::PRECONDITION_FAILED => return Ok(Some(answer.status)),
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE if may_retry => {
                    retries += 1;
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                _ => return Err(answer.refusal()),
            }
        }
    }
}

/// Whether a key can be the last segment of an entry's URL.
fn is_name(key: &[u8]) -> bool {
    let is_text = std::str::from_utf8(key).is_ok_and(|key| !matches!(key, "" | "." | ".."));
    is_text && key.len() <= KEY_BYTES_MAX
}
