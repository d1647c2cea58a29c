//! Runs a real model on a text. It yields the blocks of the first half, the queries of the second half, and how well the second
//! half is predicted after the blocks are encoded and decoded.
//!
//! The blocks are the same as a node stores: the engine cuts them, with all layers and in the layout that its keys are derived
//! from. They are restored into the engine as a node restores a prefix.

use serde::Serialize;
use thiserror::Error;
use ultrakv_base::to_usize;
use ultrakv_model::{
    BeginError, ComputeError, Engine, ModelInfo, ReadTokens, RestoreError, SamplingOptions,
    TokenizeError,
};

use super::blocks::Blocks;
use super::likelihood::Comparison;
use super::profile::{Sample, SampleShape};

/// Most numbers (256 MiB) of exact attention results to keep for comparison, because a model has many heads.
const RESULT_NUMBERS_MAX: usize = 1 << 26;
/// Tokens whose logits are held at a time; each has one logit per vocabulary entry.
const LOGITS_TOKENS: usize = 64;

/// Limits on how many tokens of a text the model processes, and on how many attention queries are kept.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// Most tokens of the text; the model's context is another limit.
    pub tokens: usize,
    /// Queries to keep per K/V head; at least one per query head is kept.
    pub queries: usize,
}

/// The model and the token counts of one run over a text.
#[derive(Clone, Debug, Serialize)]
pub struct ReadSummary {
    /// The model's folder or name.
    pub model: String,
    /// The decoder's architecture.
    pub architecture: &'static str,
    /// Number of parameters.
    pub parameters: u64,
    /// Tokens of the whole text.
    pub text_tokens: usize,
    /// The number of tokens from the text's start that the model processed.
    pub read_tokens: usize,
    /// Tokens read whose keys and values are encoded and decoded.
    pub stored_tokens: usize,
    /// The number of tokens after the stored prefix whose successors are predicted.
    pub scored_tokens: usize,
}

/// A text that the model has processed once, with its keys and values as they were computed.
pub struct Reading {
    engine: Engine,
    tokens: Vec<u32>,
    /// The last layer's hidden states of the tokens after the stored ones: `[token][hidden]`.
    states: Vec<f32>,
    /// The model and the token counts.
    pub facts: ReadSummary,
    /// The stored tokens' blocks.
    pub blocks: Blocks,
    /// The stored keys and values as arrays, with queries of later tokens: all heads of the first layer, then those of the next.
    pub sample: Sample,
}

impl Reading {
    pub(super) const fn summary(&self) -> &ReadSummary {
        &self.facts
    }

    /// Runs the model on a text, and reports progress.
    ///
    /// # Errors
    /// [`ReadError`] if the text is shorter than two blocks and one token, or the engine fails.
    pub fn of(
        engine: Engine,
        text: &str,
        limits: ReadLimits,
        progress: &mut dyn FnMut(&str),
    ) -> Result<Self, ReadError> {
        let info = engine.info().clone();
        let mut tokens = engine.encode(text)?;
        let text_tokens = tokens.len();
        // The engine reserves one token of the context for output.
        tokens.truncate(limits.tokens.min(info.context_tokens.saturating_sub(1)));
        let wanted = 2 * info.block_tokens + 1;
        if tokens.len() < wanted {
            return Err(ReadError::Short {
                tokens: tokens.len(),
                block_tokens: info.block_tokens,
                wanted,
            });
        }
        let stored_blocks = tokens.len() / info.block_tokens / 2;
        let stored_tokens = stored_blocks * info.block_tokens;
        let mut sampler = QuerySampler::new(&info, stored_tokens, tokens.len(), limits.queries);
        let mut report_progress = |percent: usize| {
            let name = &info.name;
            let count = tokens.len();
            progress(&format!("{name}: read {percent} % of {count} tokens"));
        };
        let (sealed, states) = read_all(
            &engine,
            &tokens,
            stored_blocks,
            &mut sampler,
            &mut report_progress,
        )?;
        let blocks = Blocks::sealed(info.layout, info.block_tokens, sealed);
        let (keys, values) = blocks.arrays(blocks.plain());
        let sample = Sample {
            shape: SampleShape {
                queries: sampler.queries,
                ..blocks.shape()
            },
            keys,
            values,
            queries: sampler.by_head.concat(),
        };
        let summary = ReadSummary {
            architecture: info.architecture.name(),
            parameters: info.parameters,
            text_tokens,
            read_tokens: tokens.len(),
            stored_tokens,
            scored_tokens: tokens.len() - stored_tokens - 1,
            model: info.name,
        };
        Ok(Self {
            engine,
            tokens,
            states,
            facts: summary,
            blocks,
            sample,
        })
    }

    /// Runs the second half again over the decoded blocks, and compares each prediction with the one over the original blocks.
    ///
    /// # Errors
    /// [`ReadError`] if a block's length has changed, or the engine fails.
    pub fn score(&self, back: &[Vec<u8>]) -> Result<Comparison, ReadError> {
        let ModelInfo { hidden, vocab, .. } = *self.engine.info();
        let mut comparison = Comparison::default();
        let mut reading = self
            .engine
            .begin(&self.tokens, SamplingOptions::default())?;
        reading.restore(back)?;
        while let Some(read) = reading.read()? {
            let from = read.first.saturating_sub(self.summary().stored_tokens) * hidden;
            let exact = self.states.get(from..from + read.states.len());
            // The last token has no successor.
            let mut next = self.tokens.iter().skip(read.first + 1);
            let pieces = exact.unwrap_or_default().chunks(LOGITS_TOKENS * hidden);
            for (exact, coded) in pieces.zip(read.states.chunks(LOGITS_TOKENS * hidden)) {
                let exact = self.engine.logits(exact)?;
                let coded = self.engine.logits(coded)?;
                let rows = exact.chunks_exact(vocab).zip(coded.chunks_exact(vocab));
                for ((exact, coded), next) in rows.zip(next.by_ref()) {
                    comparison.add(exact, coded, to_usize(*next));
                }
            }
        }
        Ok(comparison)
    }
}

/// Runs all tokens, and returns the first `stored_blocks` blocks and the last layer's hidden states of the remaining tokens.
/// Reports progress in percent after each quarter.
fn read_all(
    engine: &Engine,
    tokens: &[u32],
    stored_blocks: usize,
    sampler: &mut QuerySampler,
    report_progress: &mut dyn FnMut(usize),
) -> Result<(Vec<Vec<u8>>, Vec<f32>), ReadError> {
    let info = engine.info();
    let stored_tokens = stored_blocks * info.block_tokens;
    let mut sealed = Vec::new();
    let mut states = Vec::new();
    let mut quarters = 0;
    let mut reading = engine.begin(tokens, SamplingOptions::default())?;
    while let Some(read) = reading.read()? {
        if sealed.len() < stored_blocks {
            let more = reading.take_sealed().into_iter();
            sealed.extend(more.map(|block| block.payload));
        }
        let stored = stored_tokens.saturating_sub(read.first) * info.hidden;
        states.extend(read.states.iter().skip(stored));
        sampler.take(&read);
        let done = read.first + read.states.len() / info.hidden;
        if 4 * done / tokens.len() > quarters {
            quarters = 4 * done / tokens.len();
            report_progress(quarters * 25);
        }
    }
    sealed.truncate(stored_blocks);
    Ok((sealed, states))
}

/// Collects the queries of evenly spaced tokens after the stored ones.
struct QuerySampler {
    /// Position of the first sampled token.
    first: usize,
    /// Distance between sampled tokens.
    step: usize,
    /// Tokens still to be sampled.
    left: usize,
    /// The number of queries that will be sampled for each K/V head.
    queries: usize,
    kv_heads: usize,
    head_size: usize,
    /// Query heads that share a K/V head.
    group: usize,
    /// The sampled queries of each K/V head of all layers, each `[query][dim]`.
    by_head: Vec<Vec<f32>>,
}

impl QuerySampler {
    fn new(info: &ModelInfo, first: usize, end: usize, wanted: usize) -> Self {
        let group = info.heads / info.kv_heads;
        let heads = info.layers * info.kv_heads;
        // An attention result has a logit and a weight for each stored token, and an output.
        let numbers = heads * group * (2 * first + info.head_size);
        let tokens = wanted
            .div_ceil(group)
            .min(RESULT_NUMBERS_MAX / numbers)
            .clamp(1, end - first);
        Self {
            first,
            step: (end - first) / tokens,
            left: tokens,
            queries: tokens * group,
            kv_heads: info.kv_heads,
            head_size: info.head_size,
            group,
            by_head: vec![Vec::new(); heads],
        }
    }

    fn take(&mut self, read: &ReadTokens) {
        let width = self.kv_heads * self.group * self.head_size;
        let tokens = read.queries.first().map_or(0, Vec::len) / width;
        for row in 0..tokens {
            let wanted = (read.first + row)
                .checked_sub(self.first)
                .is_some_and(|behind| behind.is_multiple_of(self.step));
            if !wanted || self.left == 0 {
                continue;
            }
            self.left -= 1;
            for (layer, queries) in read.queries.iter().enumerate() {
                let queries = queries.get(row * width..(row + 1) * width);
                let queries = queries.unwrap_or_default().chunks_exact(self.head_size);
                for (head, query) in queries.enumerate() {
                    let target = layer * self.kv_heads + head / self.group;
                    if let Some(target) = self.by_head.get_mut(target) {
                        target.extend_from_slice(query);
                    }
                }
            }
        }
    }
}

/// Why the model could not process a text.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The text is too short: it needs one block to store, and as many tokens after it to predict.
    #[error(
        "only {tokens} tokens of the text are usable, but {wanted} are needed: two blocks of {block_tokens} and one more token; see --text-tokens and --block-tokens"
    )]
    Short {
        /// Usable tokens, after applying the given limit and the model's context length.
        tokens: usize,
        /// Tokens per block.
        block_tokens: usize,
        /// Tokens that are needed.
        wanted: usize,
    },
    /// Tokenization failed.
    #[error(transparent)]
    Tokenize(#[from] TokenizeError),
    /// The engine rejected the tokens.
    #[error(transparent)]
    Begin(#[from] BeginError),
    /// The engine rejected the blocks.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The engine failed.
    #[error(transparent)]
    Compute(#[from] ComputeError),
}

impl ReadError {
    /// Returns a stable, machine-readable code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Short { .. } => "text_too_short",
            Self::Tokenize(error) => error.code(),
            Self::Begin(error) => error.code(),
            Self::Restore(error) => error.code(),
            Self::Compute(error) => error.code(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codecs::quality;
    use ultrakv_cache::{Codec, Dtype};
    use ultrakv_model::{EngineOptions, ReferenceConfig};

    /// Reads this many letters, each a token, in blocks of 16 with a small model of random weights.
    fn read(letters: usize, limits: ReadLimits) -> Result<Reading, ReadError> {
        let options = EngineOptions {
            block_tokens: 16,
            kv_dtype: Dtype::Bf16,
            ..EngineOptions::default()
        };
        let engine = Engine::load_reference(&ReferenceConfig::tiny(7), &options).expect("a model");
        let text: String = ('a'..='z').cycle().step_by(7).take(letters).collect();
        Reading::of(engine, &text, limits, &mut |_| {})
    }

    const LIMITS: ReadLimits = ReadLimits {
        tokens: 400,
        queries: 9,
    };

    #[test]
    fn lossless_codecs_change_nothing_and_coarser_ones_diverge_more() {
        let reading = read(1_000, LIMITS).expect("long enough");
        let summary = reading.summary();
        assert_eq!((summary.read_tokens, summary.stored_tokens), (400, 192));
        assert_eq!(summary.scored_tokens, 207);
        // Four K/V heads over two layers. Two query heads share each, so the nine requested queries round up to ten.
        let shape = reading.sample.shape;
        assert_eq!((shape.heads, shape.tokens, shape.queries), (4, 192, 10));
        let exact = quality::exact_results(&reading.sample);
        let scored = |codec| {
            let (_, back) = quality::measure(&reading.sample, &reading.blocks, &exact, codec);
            let comparison = reading.score(&back.plain).expect("a score");
            assert!(comparison.nll() > 0.0);
            comparison.likelihood()
        };
        for codec in [Codec::Raw, Codec::Exponent, Codec::Planes] {
            let likelihood = scored(codec);
            assert_eq!(
                (likelihood.nll_delta, likelihood.flips),
                (0.0, 0.0),
                "{codec}"
            );
            assert_eq!(
                (likelihood.nll_delta_error, likelihood.divergence),
                (0.0, 0.0)
            );
        }
        let (fine, coarse, coarsest) = (
            scored(Codec::Int8).divergence,
            scored(Codec::Int4).divergence,
            scored(Codec::Archive).divergence,
        );
        assert!(
            0.0 < fine && fine < coarse && fine < coarsest,
            "{fine} {coarse} {coarsest}"
        );
    }

    #[test]
    fn a_text_needs_two_blocks_and_a_token_behind_them() {
        let code = |letters, limits| read(letters, limits).err().map(|error| error.code());
        // The model prepends a start token to every text.
        assert_eq!(code(31, LIMITS), Some("text_too_short"));
        assert_eq!(code(32, LIMITS), None);
        let few = ReadLimits {
            tokens: 32,
            ..LIMITS
        };
        assert_eq!(code(1_000, few), Some("text_too_short"));
        let enough = ReadLimits {
            tokens: 33,
            ..LIMITS
        };
        assert_eq!(code(1_000, enough), None);
    }

    #[test]
    fn queries_are_grouped_by_their_kv_head() {
        let mut sampler = QuerySampler {
            first: 3,
            step: 2,
            left: 2,
            queries: 4,
            kv_heads: 2,
            head_size: 1,
            group: 2,
            by_head: vec![Vec::new(); 4],
        };
        // Each number encodes its layer, position and query head.
        let read = |first: u16, tokens: u16| ReadTokens {
            first: first.into(),
            states: Vec::new(),
            queries: [0, 100]
                .map(|layer| {
                    let positions = first..first + tokens;
                    let rows = positions.flat_map(|at| (0..4).map(move |head| 10 * at + head));
                    rows.map(|number| f32::from(layer + number))
                        .collect::<Vec<f32>>()
                })
                .to_vec(),
        };
        sampler.take(&read(0, 4));
        sampler.take(&read(4, 6));
        assert_eq!(
            sampler.by_head,
            [
                [30.0, 31.0, 50.0, 51.0],
                [32.0, 33.0, 52.0, 53.0],
                [130.0, 131.0, 150.0, 151.0],
                [132.0, 133.0, 152.0, 153.0],
            ]
        );
    }
}
