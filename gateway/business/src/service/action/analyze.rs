//! The text analysis actions: `analyze` (statistics and redundancy), `similarity`, `compare` and `quality`.
//!
//! The algorithms are in the `services` crate. This module runs them on blocking threads and caches the results as cluster
//! entries, so any node can serve a repeated request. If the cache does not respond in time, the result is computed.

use std::sync::LazyLock;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_base::errors;
use ultrakv_base::to_micros;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::OnlyIf;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::{CacheControl, seconds};
use ultrakv_services::analysis::{
    self, AnalysisError, Language, Options, OutputLanguage, Suggestion, THRESHOLD_DEFAULT, Text,
    Wording,
};
use uuid::Uuid;

use super::{Action, ActionSignature, Call, Reply, semantic};
use crate::service::response::put;
use crate::service::store::{PutOptions, ServiceStore};
use crate::warning::{Warning, in_language};

/// The version in cache keys. Changes when an analysis of the same text would give a different result.
const RESULT_VERSION: u32 = 4;

/// The random seed of the word hash tables, so that callers cannot craft collisions. It does not affect results.
static TABLE_SEED: LazyLock<u64> = LazyLock::new(|| Uuid::new_v4().as_u64_pair().0);

const LEXICAL: Warning = [
    "Only the wording was compared, because this node has no embedding model. Start it with `--embedding-model`.",
    "Solo se ha comparado la redacción, porque este nodo no tiene un modelo de embeddings. Arránquelo con `--embedding-model`.",
];

/// The result fields of the redundancy analysis.
const REDUNDANCY: [&str; 15] = [
    "content_hash",
    "word_count",
    "character_count",
    "sentence_count",
    "paragraph_count",
    "unique_words",
    "redundancy_score",
    "is_redundant",
    "threshold",
    "shingle_words",
    "repeated",
    "common_words",
    "language",
    "analysis_time",
    "cache_hit",
];

/// The result fields of a similarity.
const SIMILARITY: [&str; 15] = [
    "is_similar",
    "duplicate_score",
    "conflicts",
    "method",
    "semantic_score",
    "warnings",
    "similarity_score",
    "standard_error",
    "exact",
    "threshold",
    "shingle_words",
    "word_similarity",
    "common_words",
    "analysis_time",
    "cache_hit",
];

/// The analysis actions, one for each `Measure`.
pub(super) struct Analyze(pub(super) Measure);

/// The kind of analysis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    Redundancy,
    Similarity,
    /// Compares one text with several others.
    Comparison,
    Quality,
}

/// The parameters of the text analysis actions, from the `with` section of a route.
#[derive(Clone, Debug, Deserialize)]
struct Parameters {
    text: String,
    other: Option<String>,
    #[serde(default)]
    others: Vec<String>,
    threshold: Option<f64>,
    language: Option<Language>,
    /// Whether a similarity compares meanings too.
    #[serde(default)]
    semantic: bool,
}

impl Action for Analyze {
    fn signature(&self) -> ActionSignature {
        match self.0 {
            Measure::Redundancy => ActionSignature {
                required: &["text"],
                optional: &["threshold", "language"],
                result_fields: &REDUNDANCY,
            },
            Measure::Similarity => ActionSignature {
                required: &["text", "other"],
                optional: &["threshold", "language", "semantic"],
                result_fields: &SIMILARITY,
            },
            Measure::Comparison => ActionSignature {
                required: &["text", "others"],
                optional: &["threshold", "language"],
                result_fields: &[
                    "similarity_score",
                    "duplicate_score",
                    "is_similar",
                    "matches",
                    "analysis_time",
                    "cache_hit",
                ],
            },
            Measure::Quality => ActionSignature {
                required: &["text"],
                optional: &["language"],
                result_fields: &[
                    "readability_score",
                    "readability",
                    "complexity_score",
                    "lix",
                    "quality_score",
                    "quality_rating",
                    "suggestions",
                    "suggestion_codes",
                    "redundancy_score",
                    "sentence_words_mean",
                    "sentence_words_max",
                    "unique_ratio",
                    "language",
                    "analysis_time",
                    "cache_hit",
                ],
            },
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        run(self.0, call).boxed()
    }
}

async fn run(measure: Measure, call: Call) -> Result<Reply, Problem> {
    let stopwatch = call.state.clock.stopwatch();
    let parameters: Parameters = call.parameters()?;
    let model = semantic::model_name(&call).filter(|_| parameters.semantic);
    let name = name(measure, &parameters, model, call.caller.identity.person());
    let store = ServiceStore::of(&call.state.cluster, &call.caller.service, call.deadline)?;
    let known = if call.cache.reads() {
        store.find(&name).await.ok().flatten()
    } else {
        None
    };
    let cache_hit = known.is_some();
    let mut result = match known {
        Some(found) => found.value,
        None => {
            let language = call.language;
            let own = parameters.clone();
            let computed = tokio::task::spawn_blocking(move || compute(measure, &own));
            let computed = computed.await;
            let computed = computed.map_err(|_panicked| Problem::internal("analysis_failed"))?;
            let mut computed = computed.map_err(|error| refusal(&error, language))?;
            if let (Some(other), Some(_)) = (&parameters.other, model) {
                let score = semantic::score(&call, [&parameters.text, other]).await?;
                add_meaning(&mut computed, score);
            }
            if call.cache != CacheControl::NoStore {
                let options = PutOptions {
                    class: EntryClass::Cached,
                    ttl: Some(call.ttl()),
                    only_if: OnlyIf::Always,
                };
                // A failure is ignored: the result is computed again next time.
                let _not_stored = store.put(&name, &computed, options).await;
            }
            computed
        }
    };
    if let Some(result) = result.as_object_mut() {
        let codes = result.get("suggestions").cloned();
        if measure == Measure::Quality
            && let Some(codes) = codes
        {
            result.insert(
                "suggestions".to_owned(),
                suggestion_messages(&codes, call.language),
            );
            result.insert("suggestion_codes".to_owned(), codes);
        }
        if parameters.semantic && model.is_none() {
            result.insert(
                "warnings".to_owned(),
                json!([in_language(LEXICAL, call.language)]),
            );
        }
        let elapsed_us = to_micros(stopwatch.elapsed());
        result.insert("analysis_time".to_owned(), json!(seconds(elapsed_us)));
        result.insert("cache_hit".to_owned(), json!(cache_hit));
    }
    Ok(Reply::Data(result))
}

fn compute(measure: Measure, parameters: &Parameters) -> Result<Value, AnalysisError> {
    let options = Options {
        threshold: parameters.threshold.unwrap_or(THRESHOLD_DEFAULT),
        language: parameters.language,
        table_seed: *TABLE_SEED,
        ..Options::default()
    };
    let text = Text::new(&parameters.text)?;
    let value = match measure {
        Measure::Redundancy => serde_json::to_value(analysis::analyze(&text, &options)?),
        Measure::Quality => serde_json::to_value(analysis::quality(&text, &options)?),
        Measure::Similarity => {
            let other = Text::new(parameters.other.as_deref().unwrap_or_default())?;
            let mut found = json!(analysis::similarity(&text, &other, &options)?);
            let wording = Wording::of(text.composed()).compare(&Wording::of(other.composed()));
            for (name, value) in [
                ("is_similar", json!(wording.score >= options.threshold)),
                ("duplicate_score", json!(wording.score)),
                ("conflicts", json!(wording.conflicts)),
                ("conflict_factor", json!(wording.factor)),
                ("method", json!("lexical")),
            ] {
                put(&mut found, name, value);
            }
            Ok(found)
        }
        Measure::Comparison => return compare(&text, &parameters.others, &options),
    };
    // Serializing plain data cannot fail.
    Ok(value.unwrap_or_default())
}

/// Lets the closeness in meaning count in a similarity. Embeddings overlook conflicts, so these lower it too.
fn add_meaning(found: &mut Value, semantic_score: f64) {
    let number = |name: &str| found.get(name).and_then(Value::as_f64).unwrap_or_default();
    let score = number("duplicate_score").max(semantic_score * number("conflict_factor"));
    for (name, value) in [
        ("is_similar", json!(score >= number("threshold"))),
        ("duplicate_score", json!(score)),
        ("semantic_score", json!(semantic_score)),
        ("method", json!("semantic")),
    ] {
        put(found, name, value);
    }
}

/// Returns the fraction of `text` that occurs in all of `others` together and in each of them: as `similarity_score` for the texts
/// as they are, and as `duplicate_score` if that is higher once the marks of copying are removed.
fn compare(text: &Text, others: &[String], options: &Options) -> Result<Value, AnalysisError> {
    let others: Vec<Text> = others
        .iter()
        .map(|other| Text::new(other))
        .collect::<Result<_, _>>()?;
    let restore = |text: &Text| {
        Text::new(&analysis::restored(text.composed())).unwrap_or_else(|_| text.clone())
    };
    let given = analysis::containment(text, &others, options)?;
    let restored = analysis::containment(
        &restore(text),
        &Vec::from_iter(others.iter().map(restore)),
        options,
    )?;
    let wording = Wording::of(text.composed());
    let scores = |[given, restored]: [f64; 2], source: &str, name: &str, value: Value| {
        let best = given.max(restored) * wording.factor_within(&Wording::of(source));
        json!({"similarity_score": given, "duplicate_score": best, "is_similar": best >= options.threshold, name: value})
    };
    let sources = Vec::from_iter(others.iter().map(Text::composed));
    let shares = given
        .by_source
        .iter()
        .zip(&restored.by_source)
        .zip(&sources)
        .enumerate();
    let matches = shares.map(|(index, ((given, restored), source))| {
        scores([*given, *restored], source, "reference", index.into())
    });
    Ok(scores(
        [given.overall, restored.overall],
        &sources.join("\n"),
        "matches",
        matches.collect(),
    ))
}

/// Returns the cache key, which is the same for equal requests.
fn name(
    measure: Measure,
    parameters: &Parameters,
    model: Option<&str>,
    person: Option<&str>,
) -> String {
    let Parameters {
        text,
        other,
        others,
        threshold,
        language,
        semantic: _,
    } = parameters;
    let measure = match measure {
        Measure::Redundancy => "redundancy",
        Measure::Similarity => "similarity",
        Measure::Comparison => "comparison",
        Measure::Quality => "quality",
    };
    let canonical = json!([
        RESULT_VERSION,
        measure,
        text,
        other,
        others,
        threshold,
        language,
        model,
        person
    ])
    .to_string();
    format!("analysis/{}", blake3::hash(canonical.as_bytes()).to_hex())
}

/// Translates suggestion codes into messages in the caller's language.
fn suggestion_messages(codes: &Value, language: OutputLanguage) -> Value {
    let codes = codes.as_array().into_iter().flatten();
    let messages = codes.filter_map(|code| {
        let mut known = Suggestion::ALL.into_iter();
        let suggestion = known.find(|suggestion| code == suggestion.code())?;
        Some(Value::from(suggestion.message(language)))
    });
    messages.collect()
}

fn refusal(error: &AnalysisError, language: OutputLanguage) -> Problem {
    let (detail, hint) = match (language, error) {
        (OutputLanguage::Spanish, AnalysisError::TooShort { characters }) => (
            format!("el texto tiene {characters} caracteres, demasiado pocos"),
            "envíe al menos 10 caracteres",
        ),
        (OutputLanguage::Spanish, AnalysisError::TooLong) => (
            "el texto es demasiado largo".to_owned(),
            "envíe como máximo 50 000 caracteres, o las partes del texto por separado",
        ),
        _ => (error.to_string(), errors::hint(error.code())),
    };
    Problem::bad_request(error.code(), detail).hint(hint)
}
