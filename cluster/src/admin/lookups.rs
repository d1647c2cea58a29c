//! Counts the tokens that engines found and missed, for each service and model.

use std::collections::BTreeMap;

use metrics::Counter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::prompt::model_row;

/// The lookups of one model at one node, since the node started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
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

impl Admin {
    /// Counts an engine's lookup of a prompt.
    pub fn count_lookup(&self, service: &str, model: &str, (hit, missed): (u64, u64)) {
        let mut services = self.lookups.0.lock();
        let (_, (counts, [hits, misses])) = model_row(&mut services, service, model, |model| {
            let counter = |result: &'static str| metrics::counter!("ultrakv_engine_tokens_total", "service" => service.to_owned(), "model" => model.to_owned(), "result" => result);
            let counts = ModelLookups {
                service: service.to_owned(),
                model: model.to_owned(),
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
        let services = self.lookups.0.lock();
        let rows = services.values().flat_map(BTreeMap::values);
        rows.map(|(counts, _)| counts.clone()).collect()
    }
}
