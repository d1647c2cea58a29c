//! Chooses one of a route's `labels` for the `generate` action.
//!
//! The embedded engine scores every label, so it always chooses one. A model server first gets a plain request, which every server
//! supports, and then one with a response format that allows only the labels.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::{ProcessError, ProcessOutcome, ProcessRequest};
use ultrakv_services::analysis::named_label;
use ultrakv_services::draft::clean;

use super::Call;
use super::generate::PROMPT;

/// The classification labels, each with its other spellings.
pub(super) type Labels = BTreeMap<String, Vec<String>>;

/// The classification label that the model chose.
pub(super) struct Choice {
    pub(super) label: String,
    /// The probability of each label; they add up to 1. Model servers give none.
    pub(super) scores: Option<BTreeMap<String, f64>>,
}

/// Classifies the request's text: makes the model choose one of `labels`.
pub(super) async fn classify(
    call: &Call,
    request: ProcessRequest,
    labels: &Labels,
) -> Result<(ProcessOutcome, Choice), Problem> {
    let chosen = if call.state.processor.has_servers() {
        classify_on_servers(call, request, labels).await
    } else {
        score(call, request, labels).await
    };
    chosen
        .map_err(|error| error.problem(PROMPT))?
        .ok_or_else(|| {
            let labels = Vec::from_iter(labels.keys().map(String::as_str)).join(", ");
            let detail = format!("the model did not answer with one of the labels {labels}");
            Problem::new(StatusCode::NOT_IMPLEMENTED, "label_not_recognized", detail)
        })
}

/// Scores the labels on the local model and returns the likeliest. A label's probability sums its spellings, plain and capitalized.
async fn score(
    call: &Call,
    request: ProcessRequest,
    labels: &Labels,
) -> Result<Option<(ProcessOutcome, Choice)>, ProcessError> {
    let mut candidates: BTreeSet<(&str, String)> = BTreeSet::new();
    for (label, others) in labels {
        for spelling in others.iter().chain([label]) {
            candidates.insert((label.as_str(), spelling.clone()));
            candidates.insert((label.as_str(), capitalized(spelling)));
        }
    }
    let (owners, texts): (Vec<&str>, Vec<String>) = candidates.into_iter().unzip();
    let processor = &call.state.processor;
    let (outcome, probabilities) = processor
        .score(&call.caller, request, texts, call.deadline)
        .await?;
    let total: f64 = probabilities.iter().sum();
    let mut scores: BTreeMap<String, f64> = BTreeMap::new();
    for (label, probability) in owners.into_iter().zip(probabilities) {
        *scores.entry(label.to_owned()).or_default() += probability / total;
    }
    let best = scores
        .iter()
        .max_by(|left, right| left.1.total_cmp(right.1));
    let label = best.map(|(label, _)| label.clone());
    let scores = Some(scores);
    Ok(label.map(|label| (outcome, Choice { label, scores })))
}

fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(characters).collect()
}

/// Prompts an external model server and returns the label that its response names, if any.
async fn classify_on_servers(
    call: &Call,
    request: ProcessRequest,
    labels: &Labels,
) -> Result<Option<(ProcessOutcome, Choice)>, ProcessError> {
    let processor = &call.state.processor;
    let named = |outcome: ProcessOutcome| {
        let label = named_label(&clean(outcome.text()), labels)?.to_owned();
        Some((
            outcome,
            Choice {
                label,
                scores: None,
            },
        ))
    };
    let plain = processor
        .run(&call.caller, request.clone(), call.deadline)
        .await?;
    if let Some(chosen) = named(plain) {
        return Ok(Some(chosen));
    }
    let names: Vec<&str> = labels.keys().map(String::as_str).collect();
    match processor
        .constrain(&call.caller, request, &names, call.deadline)
        .await
    {
        Ok(outcome) => Ok(named(outcome)),
        Err(ProcessError::Refused { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
