//! Signs outbound messages, so that the receiver can verify their sender, integrity and age.
//!
//! # Source
//! Standard Webhooks 1.0.0, section "Signature scheme": HMAC-SHA256 over `ID.TIMESTAMP.BODY`, in base64 after `v1,`.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The header with a webhook message's id. The id is the same on every retry, so that the receiver can deduplicate.
const ID: HeaderName = HeaderName::from_static("webhook-id");
/// The header with the time at which a webhook message was sent, in Unix seconds.
const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
/// The header with a webhook message's signatures, one per secret.
const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

/// The prefix of an encoded secret.
const PREFIX: &str = "whsec_";
/// The limit on simultaneous secrets: the current one, the next one, and spares for ones not yet removed.
const SECRETS_MAX: usize = 4;
/// The largest file of secrets that is read.
const FILE_BYTES_MAX: u64 = 4_096;

/// The allowed length of a caller's plain-text secret, in characters.
const CHARACTERS: RangeInclusive<usize> = 8..=128;

/// The secrets shared with a target; empty if its messages are not signed.
#[derive(Clone, Default)]
pub struct Secrets(Vec<hmac::Key>);

impl Secrets {
    /// Parses a caller's secret: either the `whsec_` form used in files, or plain text whose bytes are the key.
    pub fn of_caller(text: &str) -> Option<Self> {
        let key = if text.starts_with(PREFIX) {
            secret(text)?
        } else {
            let is_long = CHARACTERS.contains(&text.chars().count());
            is_long.then(|| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()))?
        };
        Some(Self(vec![key]))
    }

    /// Reads a file with one secret per line.
    ///
    /// # Errors
    /// A description of the problem that does not quote the file.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = ultrakv_config::text::read(path, FILE_BYTES_MAX);
        Self::parse(&text.map_err(|error| error.to_string())?)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let secrets: Option<Vec<hmac::Key>> = lines.map(secret).collect();
        let secrets = secrets.ok_or_else(|| {
            "a line is not `whsec_` followed by 24 to 64 bytes in base64".to_owned()
        })?;
        match secrets.len() {
            1..=SECRETS_MAX => Ok(Self(secrets)),
            count => Err(format!(
                "it contains {count} secrets, expected 1 to {SECRETS_MAX}"
            )),
        }
    }

    /// Returns the signature headers of a message that is sent now; empty if there are no secrets.
    pub(super) fn sign(&self, id: &str, now_seconds: u64, body: &[u8]) -> HeaderMap {
        let signatures: Vec<String> = self
            .0
            .iter()
            .map(|key| {
                let mut signing = hmac::Context::with_key(key);
                signing.update(format!("{id}.{now_seconds}.").as_bytes());
                signing.update(body);
                format!("v1,{}", STANDARD.encode(signing.sign()))
            })
            .collect();
        let mut headers = HeaderMap::new();
        if let (false, Ok(id), Ok(signature)) = (
            signatures.is_empty(),
            HeaderValue::from_str(id),
            HeaderValue::from_str(&signatures.join(" ")),
        ) {
            headers.insert(ID, id);
            headers.insert(TIMESTAMP, HeaderValue::from(now_seconds));
            headers.insert(SIGNATURE, signature);
        }
        headers
    }
}

/// Parses a signing secret in the format of the Standard Webhooks specification.
fn secret(text: &str) -> Option<hmac::Key> {
    let bytes = STANDARD.decode(text.strip_prefix(PREFIX)?).ok()?;
    let is_long = (24..=64).contains(&bytes.len());
    is_long.then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

impl fmt::Debug for Secrets {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Secrets({})", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The secret from the example in the libraries of the Standard Webhooks specification.
    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const SIGNED: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";

    fn signature(secrets: &str) -> String {
        let secrets = Secrets::parse(secrets).expect("secrets");
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let headers = secrets.sign(id, 1_614_265_330, br#"{"test": 2432232314}"#);
        assert_eq!(headers[ID], id);
        assert_eq!(headers[TIMESTAMP], "1614265330");
        headers[SIGNATURE].to_str().expect("text").to_owned()
    }

    #[test]
    fn a_message_is_signed_as_the_specification_has_it() {
        assert_eq!(signature(SECRET), SIGNED);
        let other = format!("whsec_{}", STANDARD.encode([7; 32]));
        let both = signature(&format!("{other}\n\n  {SECRET}\n"));
        let (first, second) = both.split_once(' ').expect("two signatures");
        assert!(first.starts_with("v1,") && first != SIGNED);
        assert_eq!(second, SIGNED);
        assert!(Secrets::default().sign("a", 1, b"b").is_empty());
    }

    #[test]
    fn a_caller_may_send_any_text_as_its_secret_but_a_short_one() {
        let signed = |secret: &str| {
            let headers = Secrets::of_caller(secret)?.sign("a", 1, b"b");
            Some(headers[SIGNATURE].clone())
        };
        let plain = signed("webhook-secret").expect("a secret");
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"webhook-secret");
        let expected = STANDARD.encode(hmac::sign(&key, b"a.1.b"));
        assert_eq!(plain, format!("v1,{expected}").as_str());
        let of_file = Secrets::parse(SECRET).expect("secrets").sign("a", 1, b"b");
        assert_eq!(signed(SECRET).as_ref(), of_file.get(SIGNATURE));
        for wrong in ["", "seven-7", "whsec_webhook-secret", &"x".repeat(129)] {
            assert!(signed(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn invalid_secret_is_refused_without_being_echoed() {
        let short = format!("whsec_{}", STANDARD.encode([7; 23]));
        let plain = SECRET.replace(PREFIX, "");
        let five = [SECRET; 5].join("\n");
        for wrong in ["", "whsec_", "whsec_?", &short, &plain, &five] {
            let refused = Secrets::parse(wrong).expect_err(wrong);
            assert!(!refused.contains("MfKQ"), "{refused}");
        }
        assert_eq!(format!("{:?}", Secrets::parse(SECRET)), "Ok(Secrets(1))");
    }
}
