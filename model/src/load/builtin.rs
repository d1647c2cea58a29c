//! The built-in model, embedded in the binary: a byte-level model with five million parameters, trained on English text by
//! `builtin/train.py`.

use std::path::Path;

use super::safetensors::Shards;
use super::{LoadError, Loaded};
use crate::config::DecoderConfig;
use crate::decoder::Decoder;
use crate::text::Text;

/// The built-in model's `config.json`.
pub const BUILT_IN_CONFIG: &str = include_str!("../../builtin/config.json");
static WEIGHTS: &[u8] = include_bytes!("../../builtin/model.safetensors");
const NAME: &str = "ultrakv-austen";

/// Unpacks the built-in model.
pub(crate) fn load_built_in() -> Result<Loaded, LoadError> {
    let (origin, config) = (Path::new(NAME), BUILT_IN_CONFIG.as_bytes());
    let shards = Shards::single(origin, WEIGHTS.to_vec())?;
    Ok(Loaded {
        name: NAME.to_owned(),
        decoder: Decoder::build(DecoderConfig::parse(origin, config)?, &shards)?,
        text: Text::reference(),
        weights_digest: shards.digest(config),
        reference: false,
    })
}

#[cfg(test)]
mod tests {
    use crate::{Engine, EngineOptions, ModelSource, PrefillStep, SamplingOptions};

    #[test]
    fn it_finishes_english_words_also_far_into_a_text() {
        let engine = Engine::load(&ModelSource::BuiltIn, &EngineOptions::default()).unwrap();
        for sentences in [0, 30] {
            let before = "They walked home together after dinner. ".repeat(sentences);
            for (begun, next) in [("She did not kno", b'w'), ("It was impossib", b'l')] {
                let prompt = engine.encode(&format!("{before}{begun}")).unwrap();
                let greedy = SamplingOptions {
                    temperature: 0.0,
                    ..SamplingOptions::default()
                };
                let mut generation = engine.begin(&prompt, greedy).unwrap();
                while let PrefillStep::Chunk { .. } = generation.prefill().unwrap() {}
                generation.step().unwrap();
                assert_eq!(generation.tokens().last(), Some(&next.into()), "{begun}");
            }
        }
    }
}
