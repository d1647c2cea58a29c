//! Counts what the cache saves the engines, for each service and model.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::prompt::model_row;

/// What the cache has saved the engines of one model.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelSavings {
    /// The service whose requests the engines served.
    pub service: String,
    /// The model's name, as the engines give it.
    pub model: String,
    /// The prompt tokens that were loaded. For a client that does not report them, those that its lookups found.
    pub hit_tokens: u64,
    /// The prompt tokens that were computed. For a client that does not report them, those that its lookups missed.
    pub missed_tokens: u64,
    /// The engines' estimate of the time that computing the loaded tokens would have taken, summed over their GPUs.
    pub saved_gpu_seconds: f64,
}

impl ModelSavings {
    fn add(&mut self, other: &Self) {
        self.hit_tokens = self.hit_tokens.saturating_add(other.hit_tokens);
        self.missed_tokens = self.missed_tokens.saturating_add(other.missed_tokens);
        self.saved_gpu_seconds += other.saved_gpu_seconds;
    }

    /// `None` if tokens were loaded only by clients that do not know their pace.
    #[must_use]
    pub fn known_gpu_seconds(&self) -> Option<f64> {
        (self.saved_gpu_seconds > 0.0 || self.hit_tokens == 0).then_some(self.saved_gpu_seconds)
    }

    /// Sums rows by service and model. Those that saved most come first.
    #[must_use]
    pub fn ranked<'a>(rows: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<_, Self>::new();
        for row in rows {
            sums.entry((&row.service, &row.model))
                .and_modify(|sum| sum.add(row))
                .or_insert_with(|| row.clone());
        }
        let mut sums = Vec::from_iter(sums.into_values());
        sums.sort_by(|one, other| other.saved_gpu_seconds.total_cmp(&one.saved_gpu_seconds));
        sums
    }
}

/// This node's savings, by service and model.
#[derive(Debug, Default)]
pub(crate) struct Savings(Mutex<BTreeMap<String, BTreeMap<String, ModelSavings>>>);

impl Admin {
    /// Adds to the savings of a service and model.
    pub fn count_savings(&self, more: &ModelSavings) {
        let mut services = self.savings.0.lock();
        let new = |model: &str| ModelSavings {
            service: more.service.clone(),
            model: model.to_owned(),
            ..ModelSavings::default()
        };
        let (_, row) = model_row(&mut services, &more.service, &more.model, new);
        row.add(more);
    }

    /// The savings that this node has counted since it started.
    #[must_use]
    pub fn model_savings(&self) -> Vec<ModelSavings> {
        let services = self.savings.0.lock();
        let rows = services.values().flat_map(BTreeMap::values);
        rows.cloned().collect()
    }
}
