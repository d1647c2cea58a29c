//! A model with four-token blocks that pauses or fails on demand.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use ultrakv_cache::{BlockKind, BlockLayout, Dtype};

use super::*;
use crate::backend::{Backend, Generation, Prefill, SealedBlock, Step};

pub(super) const BLOCK_TOKENS: u32 = 4;
const WIDTH: usize = 4;
const CONTEXT_TOKENS: usize = 64;

/// A gate at which a test pauses generations.
#[derive(Debug, Default)]
pub(super) struct Turnstile {
    closed: Mutex<bool>,
    opened: Condvar,
    /// Chunks and tokens computed by all generations.
    pub(super) passed: AtomicUsize,
    /// The number of generations that are paused at the test's gate.
    pub(super) held: AtomicUsize,
}

impl Turnstile {
    pub(super) fn close(&self) {
        *self.closed.lock() = true;
    }

    pub(super) fn open(&self) {
        *self.closed.lock() = false;
        self.opened.notify_all();
    }

    fn pass(&self) {
        let mut closed = self.closed.lock();
        self.held.fetch_add(1, Ordering::SeqCst);
        while *closed {
            self.opened.wait(&mut closed);
        }
        self.held.fetch_sub(1, Ordering::SeqCst);
        self.passed.fetch_add(1, Ordering::SeqCst);
    }
}

/// A failure that the fake model simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    Fail,
    Panic,
}

#[derive(Debug)]
pub(super) struct FakeModel {
    card: ModelCard,
    inputs: KeyInputs,
    pub(super) turnstile: Arc<Turnstile>,
    pub(super) fault: Mutex<Fault>,
    /// Generations begun.
    pub(super) begun: AtomicUsize,
}

impl FakeModel {
    pub(super) fn new() -> Self {
        let layout = BlockLayout {
            kind: BlockKind::Kv,
            dtype: Dtype::F32,
            layers: 1,
            kv_heads: 1,
            head_size: 2,
        };
        Self {
            card: ModelCard {
                name: "fake".to_owned(),
                context_tokens: Some(CONTEXT_TOKENS),
                gpu: false,
            },
            inputs: KeyInputs {
                weights: [1; 32],
                adapter: [0; 32],
                rope: [2; 32],
                layout,
                block_tokens: BLOCK_TOKENS,
            },
            turnstile: Arc::default(),
            fault: Mutex::new(Fault::None),
            begun: AtomicUsize::new(0),
        }
    }
}

impl Backend for FakeModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn key_inputs(&self) -> &KeyInputs {
        &self.inputs
    }

    fn render_chat(&self, messages: &[ChatMessage]) -> Result<String, ProcessError> {
        Ok(messages
            .iter()
            .map(|message| message.content.as_str())
            .collect())
    }

    fn encode(&self, prompt: &Prompt) -> Result<Vec<u32>, ProcessError> {
        Ok(match prompt {
            Prompt::Text(text) | Prompt::Rendered(text) => text.bytes().map(u32::from).collect(),
            Prompt::Tokens(tokens) => tokens.clone(),
            Prompt::Chat(messages) => {
                self.encode(&Prompt::Rendered(self.render_chat(messages)?))?
            }
        })
    }

    fn begin(
        &self,
        tokens: &[u32],
        sampling: &Sampling,
    ) -> Result<Box<dyn Generation>, ProcessError> {
        if tokens.len() >= CONTEXT_TOKENS {
            return Err(ProcessError::PromptTooLong {
                tokens: tokens.len(),
                context_tokens: CONTEXT_TOKENS,
            });
        }
        self.begun.fetch_add(1, Ordering::SeqCst);
        Ok(Box::new(FakeGeneration {
            turnstile: Arc::clone(&self.turnstile),
            fault: *self.fault.lock(),
            prompt: tokens.len(),
            filled: 0,
            sealed: 0,
            left: sampling.tokens_max.unwrap_or(8),
            tokens: tokens.to_vec(),
        }))
    }
}

struct FakeGeneration {
    turnstile: Arc<Turnstile>,
    fault: Fault,
    prompt: usize,
    filled: usize,
    sealed: usize,
    left: u32,
    tokens: Vec<u32>,
}

/// Derives a block's fake K/V from the tokens up to its end, so that a wrong block is detected.
pub(super) fn payload(tokens: &[u32], index: usize) -> Vec<u8> {
    let digest = |part: u8| {
        let mut hash = blake3::Hasher::new();
        hash.update(&[part]);
        for token in &tokens[..(index + 1) * WIDTH] {
            hash.update(&token.to_le_bytes());
        }
        *hash.finalize().as_bytes()
    };
    [digest(0), digest(1)].concat()
}

impl Generation for FakeGeneration {
    fn restore(&mut self, payloads: &[Bytes]) -> Result<usize, ProcessError> {
        for (index, given) in payloads.iter().enumerate() {
            assert_eq!(
                given[..],
                payload(&self.tokens, index),
                "block {index} is another's"
            );
        }
        self.filled = payloads.len() * WIDTH;
        self.sealed = payloads.len();
        assert!(self.filled < self.prompt);
        Ok(self.filled)
    }

    fn prefill(&mut self) -> Result<Prefill, ProcessError> {
        self.turnstile.pass();
        match self.fault {
            Fault::None => {}
            Fault::Fail => {
                return Err(ProcessError::Model {
                    reason: "told to".to_owned(),
                });
            }
            Fault::Panic => panic!("told to panic"),
        }
        self.filled = (self.filled + WIDTH).min(self.prompt);
        Ok(if self.filled < self.prompt {
            Prefill::More {
                tokens_done: self.filled,
            }
        } else {
            Prefill::Done
        })
    }

    fn step(&mut self) -> Result<Step, ProcessError> {
        self.turnstile.pass();
        let sum: u32 = self.tokens.iter().sum();
        let letter = b'a' + u8::try_from(sum % 26).unwrap();
        self.tokens.push(u32::from(letter));
        self.filled = self.tokens.len() - 1;
        self.left -= 1;
        let finish = (self.left == 0).then_some(Finish::Length);
        Ok(Step {
            text: char::from(letter).to_string(),
            finish,
        })
    }

    fn take_sealed(&mut self) -> Vec<SealedBlock> {
        let whole = self.filled / WIDTH;
        let first = self.sealed;
        self.sealed = whole.max(first);
        (first..whole)
            .map(|index| SealedBlock {
                index,
                payload: payload(&self.tokens, index),
            })
            .collect()
    }

    fn tokens(&self) -> &[u32] {
        &self.tokens
    }
}
