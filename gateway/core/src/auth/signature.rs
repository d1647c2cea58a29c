//! Request signing with a shared secret. An intermediary cannot alter or replay a request, or learn the secret.
//!
//! The signature covers the method, the target, the service name, the time, a nonce and a digest of the body. Each nonce is
//! stored as a write-once cluster entry, so every node rejects a replay. If the cluster cannot tell whether a nonce is new, the
//! request is rejected too. The body is checked against its digest as it is read.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use aws_lc_rs::{digest, hmac};
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, Method, Uri};
use hyper::body::{Frame, SizeHint};
use thiserror::Error;
use ultrakv_config::text;

use super::credential::{single, unauthorized};
use super::scope::{ScopeItem, Scopes};
use super::{API_KEY, SERVICE};
use crate::problem::Problem;

/// The header that names the key with which a request is signed.
pub(crate) const KEY: HeaderName = HeaderName::from_static("x-ultrakv-key");
/// The header with the time at which a request was signed, in Unix seconds.
pub(crate) const TIME: HeaderName = HeaderName::from_static("x-ultrakv-time");
/// The header with a signed request's nonce, which is unique among the requests of its key.
pub(crate) const NONCE: HeaderName = HeaderName::from_static("x-ultrakv-nonce");
/// The header with the SHA-256 of a signed request's body, in lower-case hexadecimal digits.
pub(crate) const BODY: HeaderName = HeaderName::from_static("x-ultrakv-body-sha256");
/// The header with the HMAC-SHA-256 of the string to sign, in lower-case hexadecimal digits.
pub(crate) const SIGNATURE: HeaderName = HeaderName::from_static("x-ultrakv-signature");

/// The tolerated difference between a request's time and this node's, in seconds.
pub(super) const SKEW_SECONDS: u64 = 60;
/// How long a nonce is remembered: until no clock would accept its request any more.
pub(super) const NONCE_SECONDS: u64 = 2 * SKEW_SECONDS + 1;
/// The shortest secret: 32 characters of base64 are 192 bits.
const SECRET_CHARS_MIN: usize = 32;
/// The largest file of secrets that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The keys that may sign requests, by name.
pub(crate) struct Signers(BTreeMap<String, Signer>);

pub(super) struct Signer {
    pub(super) scopes: Scopes,
    /// The digest of the signer's line, so that a new secret counts as a new credential.
    pub(super) fingerprint: String,
    key: hmac::Key,
}

/// Why a file of signers was refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SignerFileError {
    /// The file could not be read, or is larger than any such file is.
    #[error("cannot read the signer file: {0}")]
    Unreadable(String),
    /// A line is not `name scopes secret`.
    #[error("line {line} of the signer file is not \"name scopes secret\": {reason}")]
    Malformed {
        /// The number of the malformed line in the signer file, from 1.
        line: usize,
        /// Why the line of the signer file is malformed.
        reason: &'static str,
    },
}

impl SignerFileError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unreadable(_) => "signer_file_unreadable",
            Self::Malformed { .. } => "signer_file_malformed",
        }
    }
}

impl Signers {
    /// Reads a file of signers.
    pub(crate) fn read(path: &Path) -> Result<Self, SignerFileError> {
        let text = text::read(path, FILE_BYTES_MAX)
            .map_err(|error| SignerFileError::Unreadable(format!("{}: {error}", path.display())))?;
        Self::parse(&text)
    }

    /// Parses the text of a file of signers.
    ///
    /// # Errors
    /// [`SignerFileError::Malformed`], with the line.
    pub(crate) fn parse(text: &str) -> Result<Self, SignerFileError> {
        let mut signers = BTreeMap::new();
        for (line, content) in (1..).zip(text.lines()) {
            let content = content.trim();
            if content.is_empty() || content.starts_with('#') {
                continue;
            }
            let refused = |reason| SignerFileError::Malformed { line, reason };
            let (name, signer) = Signer::parse(content).map_err(refused)?;
            if signers.insert(name, signer).is_some() {
                return Err(refused("the name is listed twice"));
            }
        }
        Ok(Self(signers))
    }

    pub(super) fn find(&self, name: &str) -> Option<&Signer> {
        self.0.get(name)
    }
}

impl Signer {
    fn parse(line: &str) -> Result<(String, Self), &'static str> {
        let fields = text::fields(line, 3);
        let [name, scopes, secret] = fields.as_slice() else {
            return Err("it does not have exactly three fields");
        };
        // Quotes are part of the key, as they are for the signer.
        let secret = line.split_whitespace().nth(2).unwrap_or(secret);
        let scopes = scopes.split(',').map(str::parse::<ScopeItem>);
        let scopes = scopes
            .collect::<Result<_, _>>()
            .map_err(|_| "the second field is not a list of scopes")?;
        if secret.chars().count() < SECRET_CHARS_MIN {
            return Err("the secret has fewer than 32 characters");
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let fingerprint = blake3::hash(line.as_bytes()).to_hex().to_string();
        Ok((
            (*name).to_owned(),
            Self {
                scopes,
                fingerprint,
                key,
            },
        ))
    }

    /// Whether this signer's secret signed exactly this request. The comparison takes constant time.
    pub(super) fn signed(
        &self,
        method: &Method,
        uri: &Uri,
        signature_fields: &SignatureFields<'_>,
    ) -> bool {
        let string_to_sign = signature_fields.string_to_sign(method, uri);
        hmac::verify(
            &self.key,
            string_to_sign.as_bytes(),
            &signature_fields.signature,
        )
        .is_ok()
    }
}

impl fmt::Debug for Signers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.0.keys()).finish()
    }
}

/// The signature fields of a request.
pub(super) struct SignatureFields<'h> {
    pub(super) name: &'h str,
    pub(super) time_seconds: u64,
    pub(super) nonce: &'h str,
    pub(super) body: [u8; 32],
    service: &'h str,
    body_text: &'h str,
    signature: [u8; 32],
}

/// Whether a request has a signature header.
pub(crate) fn is_signed(headers: &HeaderMap) -> bool {
    headers.contains_key(SIGNATURE)
}

impl<'h> SignatureFields<'h> {
    /// Reads the headers of a signed request.
    ///
    /// # Errors
    /// 400 if a header is missing or malformed, or the request also has a token.
    pub(super) fn read(headers: &'h HeaderMap) -> Result<Self, Problem> {
        if headers.contains_key(axum::http::header::AUTHORIZATION) || headers.contains_key(API_KEY)
        {
            let detail = "the request has both a token and a signature";
            return Err(Problem::bad_request("proof_twice", detail));
        }
        let wrong = |name: &HeaderName, form: &str| {
            Problem::bad_request("signature_header", format!("{name} is not {form}"))
                .param(name.as_str())
        };
        let text = |name: &HeaderName| {
            let found = single(headers, name)?;
            found.ok_or_else(|| wrong(name, "there"))
        };
        let digest = |name: &HeaderName| {
            let text = text(name)?;
            let bytes = from_hex(text).ok_or_else(|| wrong(name, "64 hexadecimal digits"))?;
            Ok::<_, Problem>((text, bytes))
        };
        let time = text(&TIME)?;
        let time_seconds = time
            .parse()
            .map_err(|_| wrong(&TIME, "a number of seconds"))?;
        let nonce = text(&NONCE)?;
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(16..=64).contains(&nonce.len()) || !nonce.bytes().all(plain) {
            return Err(wrong(&NONCE, "16 to 64 letters, digits, `-` or `_`"));
        }
        let (body_text, body) = digest(&BODY)?;
        Ok(Self {
            name: text(&KEY)?,
            time_seconds,
            nonce,
            body,
            service: single(headers, &SERVICE)?.unwrap_or_default(),
            body_text,
            signature: digest(&SIGNATURE)?.1,
        })
    }

    /// The string to sign: seven lines, without a trailing newline. No field can contain a newline.
    fn string_to_sign(&self, method: &Method, uri: &Uri) -> String {
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let Self {
            name,
            time_seconds,
            nonce,
            service,
            body_text,
            ..
        } = self;
        format!("{method}\n{target}\n{service}\n{name}\n{time_seconds}\n{nonce}\n{body_text}")
    }

    /// Whether the request's time is too far in the past or the future.
    pub(super) const fn is_late(&self, now_seconds: u64) -> bool {
        self.time_seconds.abs_diff(now_seconds) > SKEW_SECONDS
    }
}

fn from_hex(text: &str) -> Option<[u8; 32]> {
    let lower = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if !text.bytes().all(lower) {
        return None;
    }
    Some(*blake3::Hash::from_hex(text).ok()?.as_bytes())
}

/// The 401 problem for an invalid signature. It does not reveal whether the name or the secret is wrong.
pub(super) fn refused() -> Problem {
    unauthorized(
        "signature_wrong",
        "the signature does not match the request",
    )
}

/// The body does not match the signed digest.
#[derive(Debug, Error)]
#[error("the body does not match the signed digest")]
struct DigestMismatch;

/// Whether a body could not be read because it is not what was signed.
pub(crate) fn is_forged(error: &axum::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        if error.is::<DigestMismatch>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// A body that ends with an error when it is not what was signed.
pub(super) struct SignedBody {
    body: Body,
    read: digest::Context,
    expected: [u8; 32],
    is_checked: bool,
}

impl SignedBody {
    pub(super) fn new(body: Body, expected: [u8; 32]) -> Self {
        Self {
            body,
            read: digest::Context::new(&digest::SHA256),
            expected,
            is_checked: false,
        }
    }

    fn is_right(&mut self) -> bool {
        self.is_checked = true;
        self.read.clone().finish().as_ref() == self.expected
    }
}

impl HttpBody for SignedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.read.update(data);
        }
        // Check at the last frame, not after it, since a reader that sees the end of the stream does not poll again.
        let is_over = matches!(polled, Poll::Ready(None)) || self.body.is_end_stream();
        if polled.is_ready() && is_over && !self.is_checked && !self.is_right() {
            return Poll::Ready(Some(Err(axum::Error::new(DigestMismatch))));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.is_checked && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;
