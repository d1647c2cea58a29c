//! The embedded inference engine: a Llama-family decoder whose KV cache is made of UltraKV blocks.
//!
//! It turns text into tokens, tokens into keys, values and logits, and logits into text. Keys and values are imported and
//! exported as whole blocks in the payload order of [`ultrakv_cache::BlockLayout`]. Storage, block keys, services and clocks are
//! the caller's concern.
//!
//! # Fixed summation order
//! Every value of a row (a hidden state, key, value or logit) depends only on that row's token, its position, and the keys and
//! values before it. The kernels add the products of an output in one fixed order with fused multiply-adds, whatever the batch
//! size, thread count or instruction set (AVX-512, AVX2, NEON or none). A prefix therefore gives the same bits whether it is
//! restored from blocks, recomputed in chunks or decoded token by token. A block filled during decoding is sealed as it is, since
//! recomputing it would give the same bytes; the tests check this. The guaranteed error of a sealed block is 0.
//!
//! Bits may differ between systems whose `sin`, `cos` or `pow` differ (they produce the RoPE angles), and between this engine and
//! others. A block restored on such a system is still the block that was stored; only recomputing it there may differ in the last
//! bit.
//!
//! ```no_run
//! use ultrakv_model::{Engine, EngineOptions, ModelSource, PrefillStep, SamplingOptions};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let engine = Engine::load(&ModelSource::BuiltIn, &EngineOptions::default())?;
//! let prompt = engine.encode("A prefix worth keeping")?;
//! let mut generation = engine.begin(&prompt, SamplingOptions::default())?;
//! while let PrefillStep::Chunk { .. } = generation.prefill()? {}
//! let first = generation.step()?;
//! # let _ = first; Ok(()) }
//! ```

mod config;
mod decoder;
mod encoder;
mod engine;
pub mod files;
mod generation;
mod info;
mod kernel;
mod load;
mod options;
mod sampling;
#[cfg(test)]
mod tests;
mod text;

pub use encoder::Encoder;
pub use engine::Engine;
pub use generation::{
    BeginError, ComputeError, Finish, Generation, PrefillStep, ReadTokens, RestoreError,
    SealedBlock, Step,
};
pub use info::{Architecture, ModelInfo};
pub use load::{BUILT_IN_CONFIG, LoadError, ReferenceConfig};
pub use options::{EngineOptions, ModelSource, SamplingFilters, SamplingOptions};
pub use text::{ChatError, ChatMessage, ChatOptions, TokenizeError};
