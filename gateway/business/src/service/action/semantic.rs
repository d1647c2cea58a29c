//! Compares the meaning of two texts, by the embeddings of a model in this process or on the model servers.
//!
//! Sentence models read about a hundred words, so a text is divided into passages. Its score is the mean cosine of each passage with
//! the nearest one of the other text; the mean vectors of long texts would resemble each other whenever their subjects do.

use std::sync::Arc;

use axum::http::StatusCode;
use tokio::sync::Semaphore;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::ProcessError;
use ultrakv_services::analysis::restored;

use super::Call;

const PASSAGE_CHARACTERS: usize = 600;
/// The most passages in one request to a server.
const BATCH_MAX: usize = 32;

/// The permits for embedding a passage in this process. The model itself uses all cores.
static RUNNING: Semaphore = Semaphore::const_new(2);

/// A model in this process that turns a short text into a vector.
pub trait SentenceModel: Send + Sync + 'static {
    /// The model's name.
    fn name(&self) -> &str;

    /// Computes a text's vector. It blocks.
    ///
    /// # Errors
    /// The reason why the model does not take the text.
    fn embed(&self, text: &str) -> Result<Vec<f32>, String>;
}

/// The name of the node's embedding model, if it has one.
pub(super) fn model_name(call: &Call) -> Option<&str> {
    let own = call.state.catalogue.sentence_model.as_deref();
    own.map(SentenceModel::name)
        .or(call.state.settings.embedding.name.as_deref())
}

/// How close two texts are in meaning, from 0 to 1.
pub(super) async fn score(call: &Call, [one, other]: [&str; 2]) -> Result<f64, Problem> {
    let ours = embed(call, one).await?;
    let theirs = embed(call, other).await?;
    let nearest = |from: &[Vec<f32>], to: &[Vec<f32>]| {
        let best = from
            .iter()
            .map(|vector| to.iter().map(|it| cosine(vector, it)).fold(0.0, f64::max));
        let (sum, count) = best.fold((0.0, 0.0), |(sum, count), it| (sum + it, count + 1.0));
        sum / f64::max(count, 1.0)
    };
    Ok(f64::midpoint(nearest(&ours, &theirs), nearest(&theirs, &ours)).min(1.0))
}

async fn embed(call: &Call, text: &str) -> Result<Vec<Vec<f32>>, Problem> {
    let passages = passages(&restored(text));
    let mut vectors = Vec::new();
    let failed = |reason: String| {
        Problem::new(
            StatusCode::BAD_GATEWAY,
            "embedding_failed",
            format!("the embedding model failed: {reason}"),
        )
    };
    let Some(model) = &call.state.catalogue.sentence_model else {
        let processor = &call.state.processor;
        let name = model_name(call).unwrap_or_default();
        for batch in passages.chunks(BATCH_MAX) {
            let embedded = processor
                .embed(&call.caller, name, batch, call.deadline)
                .await;
            vectors.extend(embedded.map_err(|error| match error {
                ProcessError::Model { reason } | ProcessError::Refused { reason } => failed(reason),
                error => error.problem("text"),
            })?);
        }
        return Ok(vectors);
    };
    for passage in passages {
        let model = Arc::clone(model);
        let embedded = tokio::time::timeout(call.state.clock.remaining(call.deadline), async {
            let permit = RUNNING.acquire().await;
            let embed = move || (model.embed(&passage), permit).0;
            tokio::task::spawn_blocking(embed)
                .await
                .map_err(|error| error.to_string())?
        });
        let embedded = embedded
            .await
            .map_err(|_| ProcessError::Deadline.problem("text"))?;
        vectors.push(embedded.map_err(failed)?);
    }
    Ok(vectors)
}

/// Divides a text into passages of about equal length, between words where it has spaces.
fn passages(text: &str) -> Vec<String> {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    let characters = text.chars().count();
    let length = characters.div_ceil(characters.div_ceil(PASSAGE_CHARACTERS).max(1));
    let mut count = 0;
    let passages = text.split_inclusive(|letter| {
        count += 1;
        let ends = count >= length && letter == ' ' || count >= length + 50;
        count = if ends { 0 } else { count };
        ends
    });
    passages.map(|it| it.trim_end().to_owned()).collect()
}

fn cosine(one: &[f32], other: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| f64::from(a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>());
    dot(one, other)
        / (dot(one, one) * dot(other, other))
            .sqrt()
            .max(f64::MIN_POSITIVE)
}
