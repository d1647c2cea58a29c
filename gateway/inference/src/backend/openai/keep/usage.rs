//! Reports cached and kept tokens in the providers' fields of `usage`.

use bytes::Bytes;
use tokio::sync::watch;
use ultrakv_cluster::prompt::PromptOutcome;

use super::super::api::Api;
use super::super::object::{Edit, Object, json_text};
use super::{DEFAULT_SECONDS, Keep, MILLION};

/// The tokens of a prompt that were cached, and those that are kept now.
#[derive(Clone, Debug)]
pub(crate) struct CacheUsage {
    api: Api,
    /// Read for each `usage`, since the cache may report after a stream has begun.
    outcome: watch::Receiver<PromptOutcome>,
    /// The share of the prompt that is marked for longer than five minutes, in millionths.
    long_ppm: u64,
}

impl CacheUsage {
    pub(crate) fn new(api: Api, keep: &Keep, outcome: watch::Receiver<PromptOutcome>) -> Self {
        let long = keep
            .marks
            .iter()
            .rfind(|mark| mark.seconds > DEFAULT_SECONDS);
        let is_only_long = keep.seconds() > Some(DEFAULT_SECONDS);
        let long_ppm = if is_only_long {
            MILLION
        } else {
            long.map_or(0, |mark| mark.share_ppm)
        };
        Self {
            api,
            outcome,
            long_ppm,
        }
    }

    /// Adds the API's fields for cached and written tokens to a response, or to one of its events.
    pub(crate) fn add_to(&self, response: &Object) -> Bytes {
        if *self.outcome.borrow() == PromptOutcome::default() {
            return response.text().clone();
        }
        let inner = ["message", "response"]
            .into_iter()
            .find_map(|name| Some((name, response.nested(name)?)));
        match (response.nested("usage"), inner) {
            (Some(usage), _) => {
                response.edited(&[("usage", Some(usage.edited(&self.edits(&usage))))])
            }
            (None, Some((name, inner))) if inner.raw("usage").is_some() => {
                response.edited(&[(name, Some(self.add_to(&inner)))])
            }
            _ => response.text().clone(),
        }
    }

    fn edits(&self, usage: &Object) -> Vec<Edit<'static>> {
        let count = |object: &Object, name| u64::from(object.get::<u32>(name).unwrap_or(0));
        let outcome = self.outcome.borrow().clone();
        let hit = outcome.miss.map_or(0, |miss| miss.hit_tokens);
        let kept = outcome.kept_tokens.and_then(Result::ok).unwrap_or(0);
        let divide = |prompt: u64, cached: u64| {
            let read = cached.max(hit).min(prompt);
            (read, kept.min(prompt).saturating_sub(read))
        };
        if self.api != Api::Messages {
            let (prompt, name) = match self.api {
                Api::Responses => ("input_tokens", "input_tokens_details"),
                _ => ("prompt_tokens", "prompt_tokens_details"),
            };
            let details = usage.nested(name).unwrap_or_default();
            let (read, written) = divide(count(usage, prompt), count(&details, "cached_tokens"));
            let edits = [
                ("cached_tokens", json_text(read)),
                ("cache_write_tokens", json_text(written)),
            ];
            return vec![(name, Some(details.edited(&edits)))];
        }
        let names = [
            "input_tokens",
            "cache_read_input_tokens",
            "cache_creation_input_tokens",
        ];
        let counts @ [_, cached, _] = names.map(|name| count(usage, name));
        let prompt = counts.iter().sum();
        let (read, written) = divide(prompt, cached);
        let long = (prompt * self.long_ppm / MILLION)
            .saturating_sub(read)
            .min(written);
        let by_ttl = serde_json::json!({"ephemeral_5m_input_tokens": written - long, "ephemeral_1h_input_tokens": long});
        let edits = names
            .into_iter()
            .zip([prompt - read - written, read, written].map(json_text));
        edits
            .chain([("cache_creation", json_text(by_ttl))])
            .filter(|_| prompt > 0)
            .collect()
    }
}
