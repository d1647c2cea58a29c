//! Adapts the embedded engine to the model backend interface.

use bytes::Bytes;
use ultrakv_actors::{Clock, Entropy};
use ultrakv_base::to_usize;
use ultrakv_cache::KeyInputs;
use ultrakv_gateway_inference::backend::{
    Backend, ChatMessage, Filters, Generation, ModelCard, Prefill, SealedBlock, Step,
};
use ultrakv_gateway_inference::process::{Fault, Finish, ProcessError, Prompt, Sampling};
use ultrakv_model as model;

/// The model backend that runs the inference engine in this process.
#[derive(Debug)]
pub(crate) struct EmbeddedBackend {
    engine: model::Engine,
    card: ModelCard,
    key_inputs: KeyInputs,
    entropy: Entropy,
    /// The clock for chat templates that call `strftime_now`.
    clock: Clock,
}

impl EmbeddedBackend {
    /// Creates a backend that serves `engine` under `name`, or else under the engine's own name. `entropy` seeds the sampling of
    /// requests without a seed.
    #[must_use]
    pub(crate) fn new(engine: model::Engine, name: Option<String>, entropy: Entropy) -> Self {
        let info = engine.info();
        let card = ModelCard {
            name: name.unwrap_or_else(|| info.name.clone()),
            context_tokens: Some(info.context_tokens),
            gpu: false,
        };
        Self {
            key_inputs: engine.key_inputs(),
            card,
            engine,
            entropy,
            clock: Clock::machine(),
        }
    }

    /// The inputs of the engine's chat template.
    fn chat(&self, messages: &[ChatMessage]) -> (Vec<model::ChatMessage>, model::ChatOptions) {
        let messages = messages.iter().map(|message| model::ChatMessage {
            role: message.role.name().to_owned(),
            content: message.content.clone(),
            name: message.name.clone(),
        });
        let options = model::ChatOptions {
            now_unix_s: i64::try_from(self.clock.unix().seconds()).ok(),
            ..model::ChatOptions::default()
        };
        (messages.collect(), options)
    }

    /// Returns the request's seed, or an unpredictable one. Greedy sampling needs none.
    fn seed(&self, sampling: &Sampling) -> Result<u64, ProcessError> {
        match sampling.seed {
            Some(seed) => Ok(seed),
            None if sampling.temperature == 0.0 => Ok(0),
            None => {
                let drawn = self.entropy.draw();
                drawn
                    .map(u64::from_le_bytes)
                    .map_err(|error| failed(&error))
            }
        }
    }
}

impl Backend for EmbeddedBackend {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn key_inputs(&self) -> &KeyInputs {
        &self.key_inputs
    }

    fn text_identity(&self) -> [u8; 32] {
        self.engine.text_identity()
    }

    fn render_chat(&self, messages: &[ChatMessage]) -> Result<String, ProcessError> {
        let (messages, options) = self.chat(messages);
        let rendered = self.engine.render_chat(&messages, &options);
        rendered.map_err(|error| unsuitable(Fault::Prompt, &error))
    }

    fn render_chat_without_thinking(
        &self,
        messages: &[ChatMessage],
    ) -> Result<String, ProcessError> {
        let (messages, options) = self.chat(messages);
        let rendered = self
            .engine
            .render_chat_without_thinking(&messages, &options);
        rendered.map_err(|error| unsuitable(Fault::Prompt, &error))
    }

    fn encode(&self, prompt: &Prompt) -> Result<Vec<u32>, ProcessError> {
        let tokens = match prompt {
            Prompt::Text(text) => self.engine.encode(text),
            // The template has written the markers that `encode` would add.
            Prompt::Rendered(text) => self.engine.encode_chat(text),
            Prompt::Tokens(tokens) => Ok(tokens.clone()),
            Prompt::Chat(messages) => self.engine.encode_chat(&self.render_chat(messages)?),
        };
        tokens.map_err(|error| unsuitable(Fault::Prompt, &error))
    }

    fn begin(
        &self,
        tokens: &[u32],
        sampling: &Sampling,
    ) -> Result<Box<dyn Generation>, ProcessError> {
        let tokens_max = sampling.tokens_max.map_or(usize::MAX, to_usize);
        let options = model::SamplingOptions {
            tokens_max,
            temperature: single(sampling.temperature),
            top_p: single(sampling.top_p),
            seed: self.seed(sampling)?,
            stop: sampling.stop.clone(),
        };
        let generation = self
            .engine
            .begin(tokens, options)
            .map_err(|error| match error {
                model::BeginError::Empty => ProcessError::PromptEmpty,
                model::BeginError::PromptTooLong { tokens, context } => {
                    ProcessError::PromptTooLong {
                        tokens,
                        context_tokens: context,
                    }
                }
                model::BeginError::BadOption { option, .. } => {
                    unsuitable(Fault::Parameter(option), &error)
                }
                other => unsuitable(Fault::Prompt, &other),
            })?;
        Ok(Box::new(EmbeddedGeneration { generation }))
    }
}

/// One generation on the embedded engine.
#[derive(Debug)]
struct EmbeddedGeneration {
    generation: model::Generation,
}

impl Generation for EmbeddedGeneration {
    fn set_filters(&mut self, filters: Filters) -> Result<(), ProcessError> {
        self.generation.set_filters(model::SamplingFilters {
            top_k: to_usize(filters.top_k),
            presence_penalty: single(filters.presence_penalty),
            frequency_penalty: single(filters.frequency_penalty),
        });
        Ok(())
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Result<usize, ProcessError> {
        self.generation
            .restore(payloads)
            .map_err(|error| failed(&error))
    }

    fn prefill(&mut self) -> Result<Prefill, ProcessError> {
        match self.generation.prefill().map_err(|error| failed(&error))? {
            model::PrefillStep::Chunk { tokens_done } => Ok(Prefill::More { tokens_done }),
            model::PrefillStep::Done => Ok(Prefill::Done),
        }
    }

    fn step(&mut self) -> Result<Step, ProcessError> {
        let step = self.generation.step().map_err(|error| failed(&error))?;
        let finish = step.finish.map(|finish| match finish {
            model::Finish::Stop => Finish::Stop,
            model::Finish::Length => Finish::Length,
        });
        Ok(Step {
            text: step.text,
            finish,
        })
    }

    fn score(&mut self, texts: &[String]) -> Result<Vec<f64>, ProcessError> {
        self.generation.score(texts).map_err(|error| failed(&error))
    }

    fn take_sealed(&mut self) -> Vec<SealedBlock> {
        let sealed = self.generation.take_sealed().into_iter();
        sealed
            .map(|block| SealedBlock {
                index: block.index,
                payload: block.payload,
            })
            .collect()
    }

    fn tokens(&self) -> &[u32] {
        self.generation.tokens()
    }
}

fn unsuitable(fault: Fault, error: &dyn std::error::Error) -> ProcessError {
    ProcessError::Unsuitable {
        fault,
        reason: error.to_string(),
    }
}

/// Converts an internal error, with its causes, into a model error. The reason is not shown to the caller.
fn failed(error: &dyn std::error::Error) -> ProcessError {
    let mut reason = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        reason = format!("{reason}: {inner}");
        cause = inner.source();
    }
    ProcessError::Model { reason }
}

#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    reason = "the engine samples in single precision; the APIs have checked the range"
)]
const fn single(value: f64) -> f32 {
    value as f32
}
