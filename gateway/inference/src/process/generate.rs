//! One generation on a blocking thread: restores the cached prefix, prefills chunk by chunk, and decodes token by token.
//!
//! Text goes directly to the flight, which never blocks. Blocks and then the final event go through one bounded channel, so the
//! final event implies that every block was handed to the cache. Between chunks and between tokens, the thread checks whether any
//! request is still waiting, so an abandoned generation stops within one chunk or token.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::Stopwatch;
use ultrakv_actors::{BlockPut, LeasedBlock};
use ultrakv_base::to_micros;

use crate::admission::{GenerationPermit, Spent};
use crate::backend::{Generation, Prefill};
use crate::process::chain::Chain;
use crate::process::error::ProcessError;
use crate::process::flight::Lead;
use crate::process::output::{Finish, ModelOutput};

/// The capacity of the channel of blocks to the cache. It is small because a generation usually produces blocks more slowly than
/// the cache stores them. If not, the generation waits instead of using more memory.
pub(super) const BLOCKS_IN_FLIGHT_MAX: usize = 4;

/// An event of a generation. The variants are in the order in which they occur.
#[derive(Debug)]
pub(super) enum GenerationEvent {
    /// The generation has computed a whole block, ready to be stored.
    Block(BlockPut),
    /// The prompt is computed: `tokens` tokens after `before` restored ones, in `elapsed_us`.
    Prefilled {
        tokens: u32,
        before: u32,
        elapsed_us: u64,
    },
    /// The final event on success: the output, and the time to its first token.
    Finished {
        output: ModelOutput,
        first_token_us: u64,
    },
    /// The final event on failure.
    Failed(ProcessError),
    /// The final event when no request is waiting any more.
    Abandoned,
}

/// Everything a generation needs.
pub(super) struct Job {
    pub(super) generation: Box<dyn Generation>,
    pub(super) chain: Chain,
    pub(super) restored: Vec<LeasedBlock>,
    /// Texts to score instead of generating.
    pub(super) candidates: Option<Vec<String>>,
    pub(super) lead: Arc<Lead>,
    pub(super) events: mpsc::Sender<GenerationEvent>,
    /// Cancelled when the cache takes no more blocks of this generation.
    pub(super) blocks_unwanted: CancellationToken,
    /// Measures the time since the request arrived.
    pub(super) stopwatch: Stopwatch,
}

/// Why a generation ends early.
enum Halt {
    Abandoned,
    Failed(ProcessError),
}

impl From<ProcessError> for Halt {
    fn from(error: ProcessError) -> Self {
        Self::Failed(error)
    }
}

/// Runs a generation to its end, on a thread that may block, and returns how many tokens it computed.
pub(super) fn generate(mut job: Job, permit: GenerationPermit) -> u64 {
    let mut spent = None;
    let end = match job.run(&mut spent) {
        Ok((output, first_token_us)) => GenerationEvent::Finished {
            output,
            first_token_us,
        },
        Err(Halt::Abandoned) => GenerationEvent::Abandoned,
        Err(Halt::Failed(error)) => GenerationEvent::Failed(error),
    };
    // The slot is released first, so that a client that has its response finds the slot free.
    match &spent {
        Some(spent) => permit.done(spent),
        None => drop(permit),
    }
    // The receiver is gone only when the node is shutting down.
    let _shutting_down = job.events.blocking_send(end);
    spent.map_or(0, |spent| spent.tokens())
}

impl Job {
    fn run(&mut self, spent: &mut Option<Spent>) -> Result<(ModelOutput, u64), Halt> {
        let prompt_tokens = self.generation.tokens().len();
        let reused_tokens = self.restore()?;
        let begun_us = elapsed_us(&self.stopwatch);
        let mut tokens_done = reused_tokens;
        let prefill_result = self.prefill(&mut tokens_done);
        let prefilled_us = elapsed_us(&self.stopwatch);
        let computed_tokens = count(tokens_done.saturating_sub(reused_tokens));
        let prompt = Spent {
            prompt_tokens: computed_tokens.into(),
            prefill: Duration::from_micros(prefilled_us.saturating_sub(begun_us)),
            output_tokens: 0,
            decode: Duration::ZERO,
            is_complete: false,
        };
        // Recorded even if the callers left during prefill: the blocks computed so far are kept, and a retry continues after them.
        *spent = (computed_tokens > 0).then_some(prompt);
        prefill_result?;
        let prefilled = GenerationEvent::Prefilled {
            tokens: computed_tokens,
            before: count(reused_tokens),
            elapsed_us: prefilled_us.saturating_sub(begun_us),
        };
        let sent = self.events.blocking_send(prefilled);
        sent.map_err(|_shutting_down| Halt::Abandoned)?;
        let output = |text: String, completion_tokens: u32, finish: Finish| ModelOutput {
            text,
            prompt_tokens: count(prompt_tokens),
            completion_tokens,
            finish,
            reused_tokens: count(reused_tokens),
        };
        if let Some(texts) = self.candidates.take() {
            let scores = serde_json::Value::from(self.generation.score(&texts)?).to_string();
            return Ok((output(scores, 0, Finish::Stop), elapsed_us(&self.stopwatch)));
        }
        let decoded = self.decode();
        let completion_tokens = self.generation.tokens().len().saturating_sub(prompt_tokens);
        let completion_tokens = count(completion_tokens);
        let decode_us = elapsed_us(&self.stopwatch).saturating_sub(prefilled_us);
        *spent = Some(Spent {
            output_tokens: completion_tokens.into(),
            decode: Duration::from_micros(decode_us),
            is_complete: decoded.is_ok(),
            ..prompt
        });
        let (text, finish, first_token_us) = decoded?;
        Ok((output(text, completion_tokens, finish), first_token_us))
    }

    fn restore(&mut self) -> Result<usize, Halt> {
        self.check()?;
        if self.restored.is_empty() {
            return Ok(0);
        }
        let payloads: Vec<_> = self
            .restored
            .iter()
            .map(|block| block.payload.clone())
            .collect();
        let tokens = self.generation.restore(&payloads)?;
        // The leases end here: the generation has its own copy.
        self.restored.clear();
        Ok(tokens)
    }

    /// Computes the prompt. `tokens_done` reports the progress even on failure.
    fn prefill(&mut self, tokens_done: &mut usize) -> Result<(), Halt> {
        let prompt_tokens = self.generation.tokens().len();
        loop {
            self.check()?;
            let prefill = self.generation.prefill()?;
            *tokens_done = match prefill {
                Prefill::More { tokens_done } => tokens_done,
                Prefill::Done => prompt_tokens,
            };
            // Hand the blocks over at once, so that requests with the same prefix can use them during decoding.
            self.hand_over_blocks()?;
            if prefill == Prefill::Done {
                return Ok(());
            }
        }
    }

    fn decode(&mut self) -> Result<(String, Finish, u64), Halt> {
        let mut text = String::new();
        let mut first_token_us = None;
        loop {
            self.check()?;
            let step = self.generation.step()?;
            first_token_us.get_or_insert_with(|| elapsed_us(&self.stopwatch));
            self.lead.push(&step.text);
            text.push_str(&step.text);
            self.hand_over_blocks()?;
            if let Some(finish) = step.finish {
                return Ok((text, finish, first_token_us.unwrap_or_default()));
            }
        }
    }

    fn check(&self) -> Result<(), Halt> {
        if self.lead.is_abandoned() {
            Err(Halt::Abandoned)
        } else {
            Ok(())
        }
    }

    /// Sends completed blocks to the cache. Blocks while the channel is full.
    fn hand_over_blocks(&mut self) -> Result<(), Halt> {
        let sealed = self.generation.take_sealed();
        if sealed.is_empty() || self.blocks_unwanted.is_cancelled() {
            return Ok(());
        }
        for block in sealed {
            let Some(block) = self.chain.seal(block, self.generation.tokens()) else {
                continue;
            };
            let sent = self.events.blocking_send(GenerationEvent::Block(block));
            sent.map_err(|_shutting_down| Halt::Abandoned)?;
        }
        Ok(())
    }
}

/// Microseconds since the stopwatch was started.
pub(super) fn elapsed_us(stopwatch: &Stopwatch) -> u64 {
    to_micros(stopwatch.elapsed())
}

/// A count of tokens; no context is longer than `u32::MAX`.
fn count(tokens: usize) -> u32 {
    u32::try_from(tokens).unwrap_or(u32::MAX)
}
