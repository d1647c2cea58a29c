//! Counts the tokens that engines found and missed, for each service and model.

use std::collections::BTreeMap;

use metrics::Counter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::handle::ClusterHandle;

/// Models tracked per service, limited because clients choose the names and each becomes a metric label. Further models are counted
/// as [`OTHER_MODELS`].
const SERVICE_MODELS_MAX: usize = 64;
const OTHER_MODELS: &str = "(other)";
const NAME_CHARS_MAX: usize = 128;

/// The lookups of one model at one node, since the node started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ModelLookups {
    /// The service that the engines act for.
    pub service: String,
    /// The model's name, as the engines give it.
    pub model: String,
    /// The tokens of the model's looked-up prompts that were cached.
    pub hit_tokens: u64,
    /// The tokens of the model's looked-up prompts that were not cached.
    pub missed_tokens: u64,
}

/// A model's counts, and its metrics of hits and misses.
type Row = (ModelLookups, [Counter; 2]);

/// Lookup counters by service and model.
#[derive(Debug, Default)]
pub(crate) struct LookupCounters(Mutex<BTreeMap<String, BTreeMap<String, Row>>>);

impl ClusterHandle {
    /// Counts an engine's lookup of a prompt.
    pub fn count_lookup(&self, service: &str, model: &str, (hit, missed): (u64, u64)) {
        // The name appears in terminals and in Prometheus's text format.
        let is_unsafe = |letter: char| letter.is_control() || matches!(letter, '"' | '\\');
        let model = model.replace(is_unsafe, "_");
        let mut model: String = model.chars().take(NAME_CHARS_MAX).collect();
        let mut services = self.inner.traffic.lookups.0.lock();
        let models = services.entry(service.to_owned()).or_default();
        if models.len() >= SERVICE_MODELS_MAX && !models.contains_key(&model) {
            OTHER_MODELS.clone_into(&mut model);
        }
        let (counts, [hits, misses]) = models.entry(model).or_insert_with_key(|model| {
            let counter = |result: &'static str| {
                metrics::counter!("ultrakv_engine_tokens_total", "service" => service.to_owned(), "model" => model.clone(), "result" => result)
            };
            let counts = ModelLookups {
                service: service.to_owned(),
                model: model.clone(),
                ..ModelLookups::default()
            };
            (counts, ["hit", "miss"].map(counter))
        });
        counts.hit_tokens = counts.hit_tokens.saturating_add(hit);
        counts.missed_tokens = counts.missed_tokens.saturating_add(missed);
        hits.increment(hit);
        misses.increment(missed);
    }

    /// The lookups that engines sent to this node.
    #[must_use]
    pub fn model_lookups(&self) -> Vec<ModelLookups> {
        let services = self.inner.traffic.lookups.0.lock();
        let rows = services.values().flat_map(BTreeMap::values);
        rows.map(|(counts, _)| counts.clone()).collect()
    }
}
