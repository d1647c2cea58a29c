//! One generation: restore cached blocks, prefill, then decode token by token.
//!
//! ```text
//! begin -> restore (maybe) -> prefill, prefill, ... Done -> step, step, ... finish
//!                                \-- take_sealed at any time --/
//! ```
//!
//! For evaluation, call `read` instead of `prefill` to get the results for every token.
//!
//! This module enforces the call order, handles whole blocks, and decides when the output ends. It is synchronous: every call
//! computes on the engine's threads and then returns. Callers may drop a generation between any two calls.

mod error;

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_base::DebugUnwrap as _;

pub use error::{BeginError, ComputeError, RestoreError};

use crate::decoder::KvBlocks;
use crate::engine::Engine;
use crate::options::{SamplingFilters, SamplingOptions};
use crate::sampling::Sampler;
use crate::text::{Guide, TextStream};

/// Fewest rows in a prefill chunk, unless the prompt is shorter: smaller chunks would read all weights more often than needed.
/// Chunks are whole blocks, so this is rounded up to a multiple of the block size.
const CHUNK_TOKENS_MIN: usize = 64;

/// Why a generation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finish {
    /// The model produced an end token or a stop sequence.
    Stop,
    /// The token limit was reached, or the context is full.
    Length,
}

/// The result of one call of [`Generation::prefill`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefillStep {
    /// Computed one block-aligned chunk; there are more.
    Chunk {
        /// Tokens of the prompt whose keys and values are known now.
        tokens_done: usize,
    },
    /// The whole prompt is computed, and its logits are available.
    Done,
}

/// One generated token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The id of the generated token.
    pub token: u32,
    /// Text that this token completed: valid UTF-8, possibly empty, and never part of a stop sequence.
    pub text: String,
    /// Why the generation ended; set only on its last token.
    pub finish: Option<Finish>,
}

/// A whole block of this sequence, ready to be stored.
#[derive(Clone, PartialEq, Eq)]
pub struct SealedBlock {
    /// Which block of the sequence: it covers tokens `index * block_tokens` and on.
    pub index: usize,
    /// The block's keys and values.
    ///
    /// # Shape
    /// `[layer][keys, values][head][token][head_size]`, little-endian, in the engine's `kv_dtype`. Exact.
    pub payload: Vec<u8>,
}

impl core::fmt::Debug for SealedBlock {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("SealedBlock")
            .field("index", &self.index)
            .field("bytes", &self.payload.len())
            .finish()
    }
}

/// The model's outputs for consecutive tokens of a prompt.
#[derive(Clone, Debug, PartialEq)]
pub struct ReadTokens {
    /// Position of the first token in the prompt.
    pub first: usize,
    /// The last layer's hidden states: [`Engine::logits`] turns each into the logits of the next token.
    ///
    /// # Shape
    /// `[token][hidden]`.
    pub states: Vec<f32>,
    /// The attention queries, with rotary positions applied.
    ///
    /// # Shape
    /// `[layer]`, each `[token][head][head_size]`.
    pub queries: Vec<Vec<f32>>,
}

/// A generation in progress.
pub struct Generation {
    engine: Engine,
    tokens: Vec<u32>,
    prompt_tokens: usize,
    /// The generation's limit on the number of tokens, including the prompt.
    tokens_end: usize,
    kv: KvBlocks,
    /// Tokens whose keys and values are in `kv`.
    filled: usize,
    /// The index of the next block that `take_sealed` will return; earlier ones were restored from the cache or already taken.
    next_sealed: usize,
    logits: Vec<f32>,
    sampler: Sampler,
    guide: Guide,
    stream: TextStream,
    finish: Option<Finish>,
}

impl core::fmt::Debug for Generation {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Generation")
            .field("prompt_tokens", &self.prompt_tokens)
            .field("tokens", &self.tokens.len())
            .field("filled", &self.filled)
            .field("finish", &self.finish)
            .finish_non_exhaustive()
    }
}

impl Generation {
    pub(crate) fn new(
        engine: Engine,
        prompt: &[u32],
        options: SamplingOptions,
    ) -> Result<Self, BeginError> {
        error::check_options(&options)?;
        let context = engine.info().context_tokens;
        if prompt.is_empty() {
            return Err(BeginError::Empty);
        }
        if prompt.len() >= context {
            return Err(BeginError::PromptTooLong {
                tokens: prompt.len(),
                context,
            });
        }
        engine.check_tokens(prompt)?;
        let tokens_max = options.tokens_max.min(context - prompt.len());
        Ok(Self {
            tokens: prompt.to_vec(),
            prompt_tokens: prompt.len(),
            tokens_end: prompt.len() + tokens_max,
            kv: KvBlocks::new(engine.shared.geometry),
            filled: 0,
            next_sealed: 0,
            logits: Vec::new(),
            sampler: Sampler::new(&options),
            guide: engine.shared.text.guide(tokens_max),
            stream: TextStream::new(prompt, options.stop),
            finish: None,
            engine,
        })
    }

    /// Applies `top_k` and penalties to the tokens that are drawn from now on.
    pub const fn set_filters(&mut self, filters: SamplingFilters) {
        self.sampler.filters = filters;
    }

    /// Restores the prompt's leading blocks from a cache, in order, and returns how many tokens they cover. At most the whole
    /// blocks within all but the last token of the prompt are used, because that
    /// one is computed for its logits; more may be given.
    ///
    /// # Errors
    /// [`RestoreError`] if something is computed already or a payload has the wrong size. Nothing is
    /// restored then.
    pub fn restore(&mut self, blocks: &[impl AsRef<[u8]>]) -> Result<usize, RestoreError> {
        if self.filled > 0 {
            return Err(RestoreError::Late);
        }
        let geometry = self.engine.shared.geometry;
        let count = blocks
            .len()
            .min((self.prompt_tokens - 1) / geometry.block_tokens);
        let usable: Vec<&[u8]> = blocks.iter().map(AsRef::as_ref).take(count).collect();
        let expected = geometry.block_bytes();
        let wrong = |block: &&[u8]| block.len() != expected;
        if let Some((index, block)) = usable.iter().enumerate().find(|(_, block)| wrong(block)) {
            return Err(RestoreError::WrongSize {
                index,
                bytes: block.len(),
                expected,
            });
        }
        self.engine.shared.pool.install(|| self.kv.restore(&usable));
        self.filled = count * geometry.block_tokens;
        self.next_sealed = count;
        Ok(self.filled)
    }

    /// Computes the next chunk of the prompt: whole blocks of at least 64 tokens together, the last chunk
    /// as far as the prompt goes. Once it is done, further calls do nothing.
    ///
    /// # Errors
    /// None with the CPU decoder.
    pub fn prefill(&mut self) -> Result<PrefillStep, ComputeError> {
        let rows = self.chunk_tokens();
        if rows > 0 {
            self.compute(self.filled + rows, self.prompt_tokens);
        }
        if self.filled < self.prompt_tokens {
            return Ok(PrefillStep::Chunk {
                tokens_done: self.filled,
            });
        }
        Ok(PrefillStep::Done)
    }

    /// Computes the next chunk of the prompt, as [`prefill`](Self::prefill) does, and returns the outputs for each of its tokens;
    /// `None` once the prompt is computed. Decoding may follow as after `prefill`.
    ///
    /// Meant for measuring how well a text is predicted. It costs a little more, because every token passes through the last layer.
    ///
    /// # Errors
    /// None with the CPU decoder.
    pub fn read(&mut self) -> Result<Option<ReadTokens>, ComputeError> {
        let rows = self.chunk_tokens();
        if rows == 0 {
            return Ok(None);
        }
        let shared = &self.engine.shared;
        let kv = &mut self.kv;
        let first = self.filled;
        let end = first + rows;
        let tokens = self.tokens.get(first..end).debug_unwrap_or_default();
        let read = shared.compute(|decoder| decoder.read(kv, tokens, first));
        self.filled = end;
        if end == self.prompt_tokens {
            let last = read.states.len() / rows * (rows - 1);
            let last = read.states.get(last..).debug_unwrap_or_default();
            self.logits = self.engine.logits(last)?;
        }
        Ok(Some(ReadTokens {
            first,
            states: read.states,
            queries: read.queries,
        }))
    }

    /// Tokens of the next chunk of the prompt; 0 once it is computed.
    fn chunk_tokens(&self) -> usize {
        let rest = self.prompt_tokens - self.filled.min(self.prompt_tokens);
        let chunk = CHUNK_TOKENS_MIN.next_multiple_of(self.engine.shared.geometry.block_tokens);
        // A short remainder joins this chunk: as a chunk of its own, it would read all weights once more.
        if rest < chunk + chunk / 2 {
            rest
        } else {
            chunk
        }
    }

    /// Computes keys and values up to `end`, with logits if that is `last`.
    fn compute(&mut self, end: usize, last: usize) {
        let shared = &self.engine.shared;
        let kv = &mut self.kv;
        let first = self.filled;
        let tokens = self.tokens.get(first..end).debug_unwrap_or_default();
        let logits = shared.compute(|decoder| decoder.forward(kv, tokens, first, end == last));
        self.filled = end;
        if let Some(logits) = logits {
            self.logits = logits;
        }
    }

    /// Chooses the next token.
    ///
    /// # Errors
    /// [`ComputeError::NotReady`] before the prompt is computed, [`ComputeError::Finished`] after the generation has finished,
    /// [`ComputeError::NoToken`] or [`ComputeError::Text`] if no token or no text can be made.
    pub fn step(&mut self) -> Result<Step, ComputeError> {
        if self.finish.is_some() {
            return Err(ComputeError::Finished);
        }
        if self.filled < self.prompt_tokens {
            return Err(ComputeError::NotReady);
        }
        if self.filled < self.tokens.len() {
            // Compute the previous step's token. This is deferred so that the output's last token is never computed.
            self.compute(self.tokens.len(), self.tokens.len());
        }
        let token = self
            .sampler
            .draw(&self.logits, &self.guide)
            .ok_or(ComputeError::NoToken)?;
        self.tokens.push(token);
        self.guide.advance(token);
        let text = &self.engine.shared.text;
        let mut out = String::new();
        if text.ends(token) {
            self.finish = Some(Finish::Stop);
        } else {
            let piece = self.stream.push(text, token)?;
            out = piece.text;
            if piece.stopped {
                self.finish = Some(Finish::Stop);
                return Ok(Step {
                    token,
                    text: out,
                    finish: self.finish,
                });
            }
        }
        if self.finish.is_none() && self.tokens.len() == self.tokens_end {
            self.finish = Some(Finish::Length);
        }
        if self.finish.is_some() {
            let rest = self.stream.finish(text)?;
            out.push_str(&rest.text);
            if rest.stopped {
                self.finish = Some(Finish::Stop);
            }
        }
        Ok(Step {
            token,
            text: out,
            finish: self.finish,
        })
    }

    /// For each text, the probability that the output continues with it, and not with a longer one of `texts`. Every probability
    /// is above 0. The generation does not advance.
    ///
    /// # Errors
    /// [`ComputeError::NotReady`] unless the prompt is computed and no token is generated yet, [`ComputeError::Text`] if the
    /// tokenizer fails.
    pub fn score(&mut self, texts: &[String]) -> Result<Vec<f64>, ComputeError> {
        if self.filled < self.tokens.len() {
            return Err(ComputeError::NotReady);
        }
        let encoded = texts
            .iter()
            .map(|text| self.engine.shared.text.encode(text, false));
        let candidates = encoded.collect::<Result<Vec<_>, _>>()?;
        let sorted: BTreeSet<&[u32]> = candidates.iter().map(Vec::as_slice).collect();
        let mut scores: BTreeMap<&[u32], f64> = BTreeMap::new();
        // In reverse order, a candidate comes after those that extend it.
        for tokens in sorted.into_iter().rev() {
            let longer = scores.iter().filter(|(other, _)| other.starts_with(tokens));
            let longer: f64 = longer.map(|(_, score)| *score).sum();
            let score = self.probability(tokens)? - longer;
            scores.insert(tokens, score.max(f64::MIN_POSITIVE));
        }
        let in_order = candidates
            .iter()
            .filter_map(|tokens| scores.get(tokens.as_slice()));
        Ok(in_order.copied().collect())
    }

    /// The probability of `tokens` after the prompt. Their keys and values lie beyond `filled`, where nothing reads them later.
    fn probability(&mut self, tokens: &[u32]) -> Result<f64, ComputeError> {
        let mut logits = self.logits.clone();
        if let Some((_, leading)) = tokens.split_last()
            && !leading.is_empty()
        {
            let shared = &self.engine.shared;
            let kv = &mut self.kv;
            let first = self.filled;
            let read = shared.compute(|decoder| decoder.read(kv, leading, first));
            logits.extend(self.engine.logits(&read.states)?);
        }
        let rows = logits.chunks_exact(self.engine.info().vocab).zip(tokens);
        Ok(rows.map(|(row, token)| softmax_at(row, *token)).product())
    }

    /// The whole blocks that were computed since the last call, from both prompt and output.
    ///
    /// A block that decoding filled has the same bytes as one computed as a chunk of a prompt, so it is
    /// sealed as it is. Tokens after the last whole block stay private to the generation.
    pub fn take_sealed(&mut self) -> Vec<SealedBlock> {
        let whole = self.filled / self.engine.shared.geometry.block_tokens;
        let first = self.next_sealed;
        self.next_sealed = whole.max(first);
        (first..whole)
            .map(|index| SealedBlock {
                index,
                payload: self.kv.payload(index),
            })
            .collect()
    }

    /// The logits that the last token was chosen from, or the next one will be if none was chosen since.
    /// Empty before the prompt is computed.
    #[must_use]
    pub fn logits(&self) -> &[f32] {
        &self.logits
    }

    /// Returns the prompt's tokens, followed by the generated ones.
    #[must_use]
    pub fn tokens(&self) -> &[u32] {
        &self.tokens
    }

    /// How many of [`tokens`](Self::tokens) are the prompt.
    #[must_use]
    pub fn prompt_tokens(&self) -> usize {
        self.prompt_tokens
    }

    /// Returns why the generation ended, once it has.
    #[must_use]
    pub fn finish(&self) -> Option<Finish> {
        self.finish
    }
}

/// The probability of one token under these logits.
fn softmax_at(logits: &[f32], token: u32) -> f64 {
    let top = logits.iter().copied().fold(f32::MIN, f32::max);
    let weight = |logit: &f32| f64::from(*logit - top).exp();
    let own = usize::try_from(token)
        .ok()
        .and_then(|index| logits.get(index));
    own.map_or(0.0, weight) / logits.iter().map(weight).sum::<f64>()
}
