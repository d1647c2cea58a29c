//! The reasons for which tokens are missed, and their counts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use metrics::Counter;
use serde::{Deserialize, Serialize};

use crate::Prompts;

/// Models tracked per service, limited because clients choose the names and each becomes a metric label. Further models are counted
/// as [`OTHER_MODELS`].
const SERVICE_MODELS_MAX: usize = 64;
const OTHER_MODELS: &str = "(other)";
const NAME_CHARS_MAX: usize = 128;

/// Why a token of a prompt was computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MissReason {
    /// No earlier prompt began this way.
    NeverSeen,
    /// The text was sent before, after something else.
    PromptChanged,
    /// It was cached, and evicted or deleted.
    Evicted,
    /// It was cached, until its time to live ended.
    Expired,
    /// A full cache preferred other blocks.
    Declined,
    /// It was looked up before, but not stored.
    NotSaved,
    /// Its node does not respond, or has restarted.
    NodeDown,
    /// It was cached for other weights, another engine version or another layout.
    OtherWeights,
    /// It was cached, but loading was slower than computing.
    TooSlow,
    /// The evidence does not suffice.
    #[default]
    #[serde(other)]
    Unknown,
}

impl MissReason {
    /// The reason's stable name, and what to change.
    #[must_use]
    pub const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::NeverSeen => (
                "never_seen",
                "put what prompts share first; no cache has new text",
            ),
            Self::PromptChanged => (
                "prompt_changed",
                "move timestamps and ids to the end, and keep tools in one order; the header x-ultrakv-miss says where",
            ),
            Self::Evicted => (
                "evicted",
                "add memory or a disk tier as the capacity curve suggests, or keep the prompt",
            ),
            Self::Expired => (
                "expired",
                "raise the time to live that is sent with the prompt",
            ),
            Self::Declined => ("declined", "add memory, or raise the service's quota"),
            Self::NotSaved => (
                "not_saved",
                "look for skipped saves in the engine's log; prompts that arrive together also miss",
            ),
            Self::NodeDown => (
                "node_down",
                "bring the node back, and enable persistence so that a restart keeps its blocks",
            ),
            Self::OtherWeights => (
                "other_weights",
                "run the same weights, engine version and layout everywhere, or warm prompts after an update",
            ),
            Self::TooSlow => (
                "too_slow",
                "run a node on the engine's machine, or use a faster link",
            ),
            Self::Unknown => (
                "unknown",
                "connect the engines to the cache; after a restart, wait for the history to fill",
            ),
        }
    }
}

/// What a gateway knows of a prompt's text: the shares after the part that an earlier prompt began with, in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Novelty {
    /// Text that was sent before, after something else.
    pub changed: u16,
    /// Text that was not.
    pub new: u16,
}

/// The tokens of one prompt that were cached, and those that were not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Miss {
    /// The tokens that could be loaded.
    pub hit_tokens: u64,
    /// The others, by reason.
    pub tokens: BTreeMap<MissReason, u64>,
    /// How long ago the evicted ones were last used.
    pub last_used_ms: u64,
}

impl Miss {
    /// A prompt whose missed tokens have one reason.
    #[must_use]
    pub fn of(hit_tokens: u64, reason: MissReason, missed_tokens: u64) -> Self {
        let mut miss = Self {
            hit_tokens,
            ..Self::default()
        };
        miss.add(reason, missed_tokens);
        miss
    }

    pub(crate) fn add(&mut self, reason: MissReason, tokens: u64) {
        if tokens > 0 {
            *self.tokens.entry(reason).or_default() += tokens;
        }
    }

    /// The reason with the most tokens.
    #[must_use]
    pub fn main_reason(&self) -> Option<MissReason> {
        let most = self.tokens.iter().max_by_key(|(_, tokens)| **tokens);
        most.map(|(reason, _)| *reason)
    }

    /// Divides the tokens that were never seen by what their text shows. Tokens are not spread evenly over bytes, so only a large excess
    /// over the unseen text means that something else has changed them.
    #[must_use]
    pub fn refined(mut self, text: Novelty) -> Self {
        let total = self.hit_tokens + self.tokens.values().sum::<u64>();
        let mut unseen = self.tokens.remove(&MissReason::NeverSeen).unwrap_or(0);
        let share = u64::from(text.changed) + u64::from(text.new);
        let excess = unseen.saturating_sub(total * share / 1_000);
        if excess > total / 4 {
            self.add(MissReason::Unknown, excess);
            unseen -= excess;
        }
        let changed = unseen * u64::from(text.changed) / share.max(1);
        self.add(MissReason::PromptChanged, changed);
        self.add(MissReason::NeverSeen, unseen - changed);
        self
    }
}

/// The tokens of one service and model that were missed for one reason.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MissCount {
    /// The service that sent the prompts.
    pub service: String,
    /// The model's name.
    pub model: String,
    /// Why the tokens were computed.
    pub reason: MissReason,
    /// How many were.
    pub tokens: u64,
    /// For evicted tokens, the mean time since their last use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_s: Option<u64>,
    /// What to change.
    pub advice: String,
}

impl MissCount {
    /// Adds up the counts of several nodes, and orders each model's reasons by their tokens.
    #[must_use]
    pub fn ranked(counts: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut sums: BTreeMap<_, Self> = BTreeMap::new();
        for mut count in counts {
            let name = (count.service.clone(), count.model.clone(), count.reason);
            if let Some(other) = sums.remove(&name) {
                let both = count.last_used_s.zip(other.last_used_s);
                count.last_used_s =
                    both.map(|(one, two)| mean((one, count.tokens), (two, other.tokens)));
                count.tokens = count.tokens.saturating_add(other.tokens);
            }
            sums.insert(name, count);
        }
        let mut counts = Vec::from_iter(sums.into_values());
        counts.sort_by_key(|it| (it.service.clone(), it.model.clone(), Reverse(it.tokens)));
        counts
    }
}

/// The mean of two values with their weights.
fn mean(one: (u64, u64), other: (u64, u64)) -> u64 {
    let [(a, m), (b, n)] =
        [one, other].map(|(value, weight)| (u128::from(value), u128::from(weight)));
    u64::try_from((a * m).saturating_add(b * n) / (m + n).max(1)).unwrap_or(u64::MAX)
}

/// The tokens of a reason, the sum of their times since last use, and their metric.
type Row = (u64, u128, Counter);

/// The missed tokens by service, model and reason.
#[derive(Debug, Default)]
pub(crate) struct Ledger(BTreeMap<String, BTreeMap<String, BTreeMap<MissReason, Row>>>);

/// The row of a service's model, and the name under which it is shown.
pub fn model_row<'a, T>(
    services: &'a mut BTreeMap<String, BTreeMap<String, T>>,
    service: &str,
    model: &str,
    new: impl FnOnce(&str) -> T,
) -> (String, &'a mut T) {
    // The name appears in terminals and in Prometheus's text format.
    let is_unsafe = |letter: char| letter.is_control() || matches!(letter, '"' | '\\');
    let letters = model.chars().take(NAME_CHARS_MAX);
    let mut model: String = letters
        .map(|it| if is_unsafe(it) { '_' } else { it })
        .collect();
    let models = services.entry(service.to_owned()).or_default();
    if models.len() >= SERVICE_MODELS_MAX && !models.contains_key(&model) {
        OTHER_MODELS.clone_into(&mut model);
    }
    let row = models.entry(model.clone()).or_insert_with(|| new(&model));
    (model, row)
}

impl Prompts {
    /// Counts the missed tokens of a prompt.
    pub fn count_miss(&self, service: &str, model: &str, miss: &Miss) {
        if miss.tokens.is_empty() {
            return;
        }
        let services = &mut self.ledger.lock().0;
        let (model, reasons) = model_row(services, service, model, |_| BTreeMap::new());
        for (reason, tokens) in &miss.tokens {
            let (sum, last_used_ms, counter) = reasons.entry(*reason).or_insert_with(|| {
                let counter = metrics::counter!("ultrakv_missed_tokens_total", "service" => service.to_owned(), "model" => model.clone(), "reason" => reason.describe().0);
                (0, 0, counter)
            });
            *sum = sum.saturating_add(*tokens);
            *last_used_ms += u128::from(*tokens) * u128::from(miss.last_used_ms);
            counter.increment(*tokens);
        }
    }

    /// The missed tokens that this node has counted since it started, ranked.
    #[must_use]
    pub fn miss_counts(&self) -> Vec<MissCount> {
        let mut counts = Vec::new();
        for (service, models) in &self.ledger.lock().0 {
            for (model, reasons) in models {
                counts.extend(reasons.iter().map(|(reason, (tokens, last_used_ms, _))| {
                    let last_used_s = u64::try_from(last_used_ms / u128::from(*tokens) / 1_000);
                    MissCount {
                        service: service.clone(),
                        model: model.clone(),
                        reason: *reason,
                        tokens: *tokens,
                        last_used_s: last_used_s.ok().filter(|_| *reason == MissReason::Evicted),
                        advice: reason.describe().1.to_owned(),
                    }
                }));
            }
        }
        MissCount::ranked(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::MissReason::{NeverSeen, PromptChanged, Unknown};
    use super::*;

    #[test]
    fn text_divides_unseen_tokens_and_known_text_leaves_them_unknown() {
        let refined = |changed, new| {
            let miss = Miss::of(200, NeverSeen, 800).refined(Novelty { changed, new });
            Vec::from_iter(miss.tokens)
        };
        assert_eq!(refined(525, 175), [(NeverSeen, 200), (PromptChanged, 600)]);
        assert_eq!(refined(0, 100), [(NeverSeen, 100), (Unknown, 700)]);
    }
}
