//! Minimal HTTP client: one request per connection, with errors that say whether the request was sent.
//!
//! Recording a history needs that distinction, which client libraries lose through retries, pooling and merged errors.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use thiserror::Error;

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// A client for one HTTP listener of a node.
#[derive(Debug, Clone)]
pub struct HttpClient {
    /// The listener's address.
    pub address: SocketAddr,
    /// The bearer token to send.
    pub token: Option<String>,
    /// The timeout for connecting, and for each read and write.
    pub within: Duration,
}

/// A complete HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code of the response.
    pub status: u16,
    /// The header lines, without the status line.
    pub head: String,
    /// The body of the HTTP response.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// The value of a header; names are compared without regard to case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.lines().filter_map(|line| line.split_once(':'));
        let mut matching = lines.filter(|(found, _)| found.eq_ignore_ascii_case(name));
        matching.next().map(|(_, value)| value.trim())
    }
}

/// The reason why a request got no response.
#[derive(Debug, Error)]
pub enum CallError {
    /// No connection: the request never left, so it had no effect.
    #[error("no connection: {0}")]
    NotSent(#[source] io::Error),
    /// The request may have arrived; its outcome is unknown.
    #[error("no whole answer: {0}")]
    Lost(#[source] io::Error),
}

impl HttpClient {
    /// Sends a request and reads the whole response.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse, CallError> {
        let connected = TcpStream::connect_timeout(&self.address, self.within);
        let stream = connected.map_err(CallError::NotSent)?;
        self.exchange(stream, &self.head(method, path, headers, body.len()), body)
            .map_err(CallError::Lost)
    }

    /// Sends a JSON request, and returns the status and the parsed body.
    ///
    /// # Errors
    /// If there is no complete response, or it is not JSON.
    pub fn json(&self, method: &str, path: &str, body: &Value) -> Result<(u16, Value)> {
        let (headers, bytes): (&[(&str, &str)], Vec<u8>) = if body.is_null() {
            (&[], Vec::new())
        } else {
            (
                &[("content-type", "application/json")],
                serde_json::to_vec(body)?,
            )
        };
        let response = self
            .call(method, path, headers, &bytes)
            .with_context(|| format!("{method} {path} at {}", self.address))?;
        let parsed = if response.body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&response.body).with_context(|| {
                let text = String::from_utf8_lossy(&response.body);
                format!("{method} {path} answered {}: {text}", response.status)
            })?
        };
        Ok((response.status, parsed))
    }

    /// Like [`HttpClient::json`], but any status other than 2xx is an error.
    ///
    /// # Errors
    /// As [`HttpClient::json`], and if the request is refused.
    pub fn call_json(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let (status, parsed) = self.json(method, path, body)?;
        if !(200..300).contains(&status) {
            bail!(
                "{method} {path} at {} answered {status}: {parsed}",
                self.address
            );
        }
        Ok(parsed)
    }

    fn head(&self, method: &str, path: &str, headers: &[(&str, &str)], length: usize) -> String {
        // HTTP/1.0 has no chunked encoding, and the response ends with the connection.
        let mut head = format!("{method} {path} HTTP/1.0\r\nhost: {}\r\n", self.address);
        head.push_str(&format!("content-length: {length}\r\n"));
        if let Some(token) = &self.token {
            head.push_str(&format!("authorization: Bearer {token}\r\n"));
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        head
    }

    fn exchange(&self, mut stream: TcpStream, head: &str, body: &[u8]) -> io::Result<HttpResponse> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.within))?;
        stream.set_write_timeout(Some(self.within))?;
        // A server that refuses early responds before it has read the whole request; that response counts.
        let written = stream
            .write_all(head.as_bytes())
            .and_then(|()| stream.write_all(body));
        let mut bytes = Vec::new();
        let read = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes);
        match parse(&bytes) {
            Ok(response) => Ok(response),
            Err(invalid) => Err(written.err().or(read.err()).unwrap_or(invalid)),
        }
    }
}

/// Parses a complete response.
fn parse(bytes: &[u8]) -> io::Result<HttpResponse> {
    let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let end = bytes
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .ok_or_else(|| invalid("the answer has no whole head"))?;
    let (head, body) = bytes.split_at(end);
    let body = body.get(4..).unwrap_or_default();
    let head = std::str::from_utf8(head).map_err(|_| invalid("the head is not text"))?;
    let (first, rest) = head.split_once("\r\n").unwrap_or((head, ""));
    let status = first
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .ok_or_else(|| invalid("the answer has no status"))?;
    let response = HttpResponse {
        status,
        head: rest.to_owned(),
        body: body.to_vec(),
    };
    match response.header("content-length").map(str::parse::<usize>) {
        Some(Ok(length)) if length == body.len() => Ok(response),
        // Without a length, a complete body cannot be distinguished from a truncated one.
        None if body.is_empty() => Ok(response),
        _ => Err(invalid("the body is torn, or does not say how long it is")),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_complete_responses_are_parsed() {
        let whole = b"HTTP/1.0 201 Created\r\nContent-Length: 2\r\nETag: \"7\"\r\n\r\nok";
        let response = parse(whole).unwrap();
        assert_eq!(
            (response.status, response.body.as_slice()),
            (201, b"ok".as_slice())
        );
        assert_eq!(response.header("etag"), Some("\"7\""));
        for cut in 0..whole.len() {
            assert!(parse(&whole[..cut]).is_err(), "{cut}");
        }
        assert!(parse(b"HTTP/1.0 200 OK\r\n\r\nwho knows").is_err());
        assert!(parse(b"HTTP/1.0 204 No Content\r\n\r\n").is_ok());
    }

    #[test]
    fn closed_port_gives_not_sent_and_silent_server_gives_lost() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = HttpClient {
            address: listener.local_addr().unwrap(),
            token: None,
            within: Duration::from_millis(50),
        };
        assert_matches!(client.call("GET", "/", &[], b""), Err(CallError::Lost(_)));
        drop(listener);
        assert_matches!(
            client.call("GET", "/", &[], b""),
            Err(CallError::NotSent(_))
        );
    }
}
