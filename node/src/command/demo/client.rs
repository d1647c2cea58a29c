//! The demo's HTTP client, which also measures the time to the first token.

use std::time::Duration;

use reqwest::{Client, Method, Response, StatusCode};
use serde_json::{Value, json};
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::LayoutReport;

use crate::announce::Announcement;
use crate::exit::{Failure, Status};

/// The timeout for one request: a cold one computes a thousand tokens, possibly in a debug build on a busy core.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);
/// The timeout for an entry request. The node itself waits for a new owner, so a healthy cluster never reaches it.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The path of the native `process` inference route.
const PROCESS: &str = "/api/v1/kv-cache/process";
/// The OpenAI-compatible route.
const CHAT: &str = "/v1/chat/completions";
/// The tokens to generate per response: enough to compare outputs, and few enough not to hide the prompt's cost.
const RESPONSE_TOKENS: u32 = 32;
/// Responses are sampled with a fixed seed: with greedy decoding, a small model repeats itself whatever the prompt.
const TEMPERATURE: f64 = 0.6;
const SEED: u64 = 1;

/// The result of one generation request.
#[derive(Debug, Clone)]
pub(super) struct Generated {
    /// The generated text.
    pub(super) text: String,
    /// What the cache contributed to the response: `response`, `prefix` or `none`.
    pub(super) cache: String,
    /// Tokens of the prompt that were not computed.
    pub(super) reused_tokens: u64,
    /// Tokens of the prompt that were computed.
    pub(super) computed_tokens: u64,
    /// The time from sending the request to its first event.
    pub(super) first_token: Duration,
}

/// How a request uses the cache.
#[derive(Debug, Clone, Copy)]
pub(super) enum Caching<'a> {
    /// Normal caching.
    On,
    /// Normal caching, but the response is not served from the response cache.
    NoResponseCache,
    /// The request is isolated under its own salt, and stores nothing.
    Off {
        /// The cache salt that isolates the request.
        salt: &'a str,
    },
}

/// Why an entry was not written or read.
#[derive(Debug, Clone)]
pub(super) struct EntryFailure {
    /// The node's stable error code; empty if there was no response.
    pub(super) code: String,
    /// The full error message.
    pub(super) message: String,
}

/// A client of one node.
pub(super) struct DemoClient {
    http: Client,
    clock: Clock,
    base: String,
    admin: String,
    /// The node's name.
    pub(super) name: String,
}

impl DemoClient {
    /// Creates a client for the node with these announced addresses.
    pub(super) fn new(
        name: &str,
        announced: &Announcement,
        clock: &Clock,
    ) -> Result<Self, Failure> {
        let http = crate::client::plain_client()?;
        Ok(Self {
            http,
            clock: clock.clone(),
            base: format!("http://{}", announced.http),
            admin: format!("http://{}", announced.admin),
            name: name.to_owned(),
        })
    }

    /// The clock that requests are measured with.
    pub(super) const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Writes an entry.
    pub(super) async fn put_entry(&self, name: &str, value: &str) -> Result<(), EntryFailure> {
        self.entry_route(Method::PUT, name, value).await.map(drop)
    }

    /// Reads an entry's value; `None` if there is no such entry.
    pub(super) async fn entry(&self, name: &str) -> Result<Option<String>, EntryFailure> {
        self.entry_route(Method::GET, name, "").await
    }

    async fn entry_route(
        &self,
        method: Method,
        name: &str,
        value: &str,
    ) -> Result<Option<String>, EntryFailure> {
        let url = format!("{}/v1/kv/entries/{name}", self.base);
        let request = self.http.request(method, url).timeout(ENTRY_TIMEOUT);
        let lost = |error: &reqwest::Error| EntryFailure {
            code: String::new(),
            message: Failure::caused(
                &format!("sending {} a request for {name}", self.name),
                error,
            )
            .message
            .unwrap_or_default(),
        };
        let response = request.body(value.to_owned()).send().await;
        let response = response.map_err(|error| lost(&error))?;
        let status = response.status();
        let text = response.text().await.map_err(|error| lost(&error))?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => Ok(Some(text)),
            status => {
                let problem: Value = serde_json::from_str(&text).unwrap_or_default();
                let code = problem.get("code").and_then(Value::as_str);
                Err(EntryFailure {
                    code: code.unwrap_or_default().to_owned(),
                    message: format!("{} returned {status} for {name}: {text}", self.name),
                })
            }
        }
    }

    /// Fetches the slot layout as this node sees it.
    pub(super) async fn layout(&self) -> Result<LayoutReport, Failure> {
        let body = self.get_at(&self.admin, "/v1/cluster/layout").await?;
        serde_json::from_value(body).map_err(|error| Failure::caused("reading a layout", &error))
    }

    /// The cluster and the holders of every slot, as this node sees it.
    pub(super) async fn cluster(&self) -> Result<Value, Failure> {
        self.get_at(&self.admin, "/v1/cluster/status").await
    }

    /// Generates a continuation of `text` through the `process` route, as a stream.
    pub(super) async fn process(
        &self,
        text: &str,
        caching: Caching<'_>,
    ) -> Result<Generated, Failure> {
        let mut body = json!({"text": text, "max_length": RESPONSE_TOKENS, "temperature": TEMPERATURE, "seed": SEED, "stream": true});
        let stopwatch = self.clock.stopwatch();
        let mut events = self.post(PROCESS, &mut body, caching).await?;
        let mut buffer = Vec::new();
        let mut first_token = None;
        loop {
            let Some(event) = next_event(&mut events, &mut buffer).await? else {
                return Err(unexpected("the stream ended without a result"));
            };
            let elapsed = stopwatch.elapsed();
            let first_token = *first_token.get_or_insert(elapsed);
            let parsed: Value =
                serde_json::from_str(&event).map_err(|_| unexpected("an event is not JSON"))?;
            if let Some(metadata) = parsed.get("metadata") {
                return Ok(Generated {
                    text: text_at(&parsed, "/result")?,
                    cache: text_at(metadata, "/cache")?,
                    reused_tokens: number_at(metadata, "/reused_tokens")?,
                    computed_tokens: number_at(metadata, "/computed_tokens")?,
                    first_token,
                });
            }
            if parsed.get("code").is_some() {
                return Err(unexpected(&format!("the node returned an error: {event}")));
            }
        }
    }

    /// Sends a chat request through the OpenAI-compatible route. Returns the text and the number of cached tokens.
    pub(super) async fn chat(
        &self,
        model: &str,
        system: &str,
        user: &str,
        caching: Caching<'_>,
    ) -> Result<(String, u64), Failure> {
        let mut body = json!({
            "model": model,
            "messages": [{"role": "system", "content": system}, {"role": "user", "content": user}],
            "max_tokens": RESPONSE_TOKENS,
            "temperature": TEMPERATURE, "seed": SEED,
        });
        let response: Value = self
            .post(CHAT, &mut body, caching)
            .await?
            .json()
            .await
            .map_err(|error| Failure::caused("reading a chat completion", &error))?;
        let text = text_at(&response, "/choices/0/message/content")?;
        Ok((
            text,
            number_at(&response, "/usage/prompt_tokens_details/cached_tokens")?,
        ))
    }

    /// Sends a GET request and returns its JSON body.
    pub(super) async fn get(&self, path: &str) -> Result<Value, Failure> {
        self.get_at(&self.base, path).await
    }

    async fn get_at(&self, base_url: &str, path: &str) -> Result<Value, Failure> {
        let url = format!("{base_url}{path}");
        let response = self.http.get(url).timeout(REQUEST_TIMEOUT).send().await;
        let response =
            response.map_err(|error| Failure::caused(&format!("requesting {path}"), &error))?;
        response
            .json()
            .await
            .map_err(|error| Failure::caused(&format!("reading {path}"), &error))
    }

    async fn post(
        &self,
        path: &str,
        body: &mut Value,
        caching: Caching<'_>,
    ) -> Result<Response, Failure> {
        let mut request = self
            .http
            .post(format!("{}{path}", self.base))
            .timeout(REQUEST_TIMEOUT);
        match caching {
            Caching::On => {}
            Caching::NoResponseCache => request = request.header("cache-control", "no-cache"),
            Caching::Off { salt } => {
                request = request.header("cache-control", "no-store");
                if let Some(fields) = body.as_object_mut() {
                    fields.insert("cache_salt".to_owned(), salt.into());
                }
            }
        }
        let response = request.json(body).send().await;
        let response =
            response.map_err(|error| Failure::caused(&format!("requesting {path}"), &error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let text = response.text().await.unwrap_or_default();
        Err(unexpected(&format!("{path} returned {status}: {text}")))
    }
}

/// The data of the next server-sent event; `None` at the end of the stream.
async fn next_event(
    response: &mut Response,
    buffer: &mut Vec<u8>,
) -> Result<Option<String>, Failure> {
    loop {
        if let Some(data) = take_event(buffer) {
            return Ok(Some(data));
        }
        match response.chunk().await {
            Ok(Some(chunk)) => buffer.extend_from_slice(&chunk),
            Ok(None) => return Ok(None),
            Err(error) => return Err(Failure::caused("reading the stream", &error)),
        }
    }
}

/// Takes the first complete event with data off the buffer.
///
/// # Source
/// WHATWG HTML, "Server-sent events": an event ends with an empty line; data lines are joined.
fn take_event(buffer: &mut Vec<u8>) -> Option<String> {
    loop {
        let end = buffer.windows(2).position(|pair| pair == b"\n\n")?;
        let event: Vec<u8> = buffer.drain(..end + 2).collect();
        let event = String::from_utf8_lossy(&event);
        let data: Vec<&str> = event
            .lines()
            .filter_map(|line| line.strip_prefix("data:"))
            .map(|data| data.trim_prefix(' '))
            .collect();
        // Comments, which keep a connection alive, carry no data.
        if !data.is_empty() {
            return Some(data.join("\n"));
        }
    }
}

fn text_at(value: &Value, path: &str) -> Result<String, Failure> {
    let found = value
        .pointer(path)
        .and_then(Value::as_str)
        .map(str::to_owned);
    found.ok_or_else(|| unexpected(&format!("no text at {path} in {value}")))
}

fn number_at(value: &Value, path: &str) -> Result<u64, Failure> {
    let found = value.pointer(path).and_then(Value::as_u64);
    found.ok_or_else(|| unexpected(&format!("no number at {path} in {value}")))
}

fn unexpected(what: &str) -> Failure {
    Failure::new(Status::Failed, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_taken_whole_and_comments_passed_over() {
        let mut buffer =
            b": still there\n\nevent: token\ndata: {\"a\":\ndata: 1}\n\ndata: hal".to_vec();
        assert_eq!(take_event(&mut buffer).as_deref(), Some("{\"a\":\n1}"));
        assert_eq!(take_event(&mut buffer), None);
        buffer.extend_from_slice(b"f\n\n");
        assert_eq!(take_event(&mut buffer).as_deref(), Some("half"));
        assert!(buffer.is_empty());
    }
}
