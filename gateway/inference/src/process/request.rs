//! An inference request in API-independent form: the prompt, the sampling parameters and the cache options.
//!
//! Each API checks the ranges of its own fields; their meaning is defined here, once for all APIs.

use crate::backend::ChatMessage;

/// The API that received a request. Part of the canonical key, because the APIs prepare prompts differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InferenceApi {
    /// `POST /api/v1/kv-cache/process`.
    Process,
    /// `POST /v1/chat/completions`.
    Chat,
    /// `POST /v1/completions`.
    Completion,
}

impl InferenceApi {
    /// The API's stable number in the canonical form of a request; never renumber.
    #[must_use]
    pub const fn tag(self) -> u8 {
        match self {
            Self::Process => 1,
            Self::Chat => 2,
            Self::Completion => 3,
        }
    }
}

/// The input that the model is to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prompt {
    /// Plain text, to be tokenized as it stands.
    Text(String),
    /// A conversation already rendered by the model's chat template; its markers are part of it.
    Rendered(String),
    /// Token ids, to be used as they stand.
    Tokens(Vec<u32>),
    /// A conversation, for an external server that applies its own chat template.
    Chat(Vec<ChatMessage>),
}

/// How the next token is chosen and when to stop.
#[derive(Debug, Clone, PartialEq)]
pub struct Sampling {
    /// Tokens to generate at most; `None`: until the model stops or its context is full.
    pub tokens_max: Option<u32>,
    /// The sampling temperature; 0 is greedy.
    pub temperature: f64,
    /// The probability mass for nucleus sampling, in (0, 1].
    pub top_p: f64,
    /// Makes a sampled response reproducible.
    pub seed: Option<u64>,
    /// Stop sequences; they are not included in the response.
    pub stop: Vec<String>,
}

impl Sampling {
    /// Whether equal requests have equal responses by construction.
    #[must_use]
    pub(crate) fn is_reproducible(&self) -> bool {
        self.temperature == 0.0 || self.seed.is_some()
    }
}

/// How far a request may use the caches (`Cache-Control` of the request).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CacheControl {
    /// The request both reads from and writes to the caches.
    #[default]
    Normal,
    /// `max-stale`: as `Normal`, and an earlier response will do even if it was sampled, or other weights may have made it.
    MaxStale,
    /// `no-cache`: compute afresh, then store for others.
    NoCache,
    /// `no-store`: the response is neither read nor stored, and no block of it is stored. Blocks
    /// that others stored may still be read: that reveals nothing about this request.
    NoStore,
}

impl CacheControl {
    /// Whether the request may get a response that was made for another.
    #[must_use]
    pub const fn reads(self) -> bool {
        matches!(self, Self::Normal | Self::MaxStale)
    }
}

/// The order in which queued generations of one service run. Ties are first come, first served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Priority {
    /// The priority of generations that run before all others.
    Critical,
    /// The priority of generations that run before normal ones.
    High,
    /// The default priority.
    #[default]
    Normal,
    /// The priority of generations that run after normal ones.
    Low,
    /// The priority of generations that run when nothing else waits.
    Background,
}

impl Priority {
    /// All priorities, most urgent first.
    pub const ALL: [Self; 5] = [
        Self::Critical,
        Self::High,
        Self::Normal,
        Self::Low,
        Self::Background,
    ];

    /// Returns the number of priorities that are more urgent than this one.
    #[must_use]
    pub const fn step(self) -> u8 {
        match self {
            Self::Critical => 0,
            Self::High => 1,
            Self::Normal => 2,
            Self::Low => 3,
            Self::Background => 4,
        }
    }

    /// The priority's documented name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::High => "high",
            Self::Normal => "normal",
            Self::Low => "low",
            Self::Background => "background",
        }
    }

    /// The priority named `name`, ignoring case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|priority| priority.name().eq_ignore_ascii_case(name))
    }

    /// The priority with the given number: 1 is the most urgent, 5 the least.
    #[must_use]
    pub fn from_number(number: u64) -> Option<Self> {
        let index = usize::try_from(number.checked_sub(1)?).ok()?;
        Self::ALL.get(index).copied()
    }
}

/// One request to the inference pipeline.
#[derive(Debug, Clone, PartialEq)]
pub struct ProcessRequest {
    /// The API that received the request.
    pub api: InferenceApi,
    /// The prompt.
    pub prompt: Prompt,
    /// The sampling parameters.
    pub sampling: Sampling,
    /// An opaque name the caller gives its conversation: echoed, and part of the response's key.
    /// It separates nothing else: equal prefixes share blocks whatever the session.
    pub session_id: Option<String>,
    /// The request's priority in the generation queue.
    pub priority: Priority,
    /// Partitions the service's domain: requests under different salts share
    /// neither blocks nor responses.
    pub cache_salt: Option<String>,
    /// How far the caches may be used.
    pub cache: CacheControl,
    /// Retention hints for the blocks that the request reads and computes.
    pub hints: KeepHints,
}

pub use ultrakv_gateway_core::limits::NEXT_USE_MS_MAX;

/// A caller's retention hints and TTL for the blocks of its request. They affect neither the response nor its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeepHints {
    /// Whether the request's new blocks are among the last to be evicted.
    pub pin: bool,
    /// The TTL of new blocks, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The expected time until the conversation continues, in milliseconds.
    pub next_use_ms: Option<u64>,
}

impl ProcessRequest {
    /// Whether the response may be given to an equal request: sampling is reproducible, or the caller has asked for that.
    #[must_use]
    pub(crate) fn is_shareable(&self) -> bool {
        self.sampling.is_reproducible() || self.cache == CacheControl::MaxStale
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priorities_have_names_and_numbers_in_order_of_urgency() {
        for (number, priority) in (1..).zip(Priority::ALL) {
            assert_eq!(
                Priority::from_name(&priority.name().to_uppercase()),
                Some(priority)
            );
            assert_eq!(Priority::from_number(number), Some(priority));
            assert_eq!(u64::from(priority.step()) + 1, number);
        }
        assert_eq!(Priority::from_number(0), None);
        assert_eq!(Priority::from_number(6), None);
        assert_eq!(Priority::from_name("urgent"), None);
        assert!(Priority::Critical < Priority::Background);
    }
}
