//! The built-in model, embedded in the binary: a byte-level model with five million parameters, trained on English text by
//! `builtin/train.py`.

use std::path::Path;
use std::sync::OnceLock;

use super::safetensors::Shards;
use super::{LoadError, Loaded};
use crate::config::DecoderConfig;
use crate::decoder::Decoder;
use crate::text::Text;

/// The built-in model's `config.json`.
pub const BUILT_IN_CONFIG: &str = include_str!("../../builtin/config.json");
static WEIGHTS: &[u8] = include_bytes!("../../builtin/model.safetensors");
const NAME: &str = "ultrakv-austen";
/// The digest of the configuration and the weights. Computing it would make the weights resident.
const DIGEST: [u8; 32] = [
    53, 125, 102, 36, 238, 170, 149, 32, 184, 171, 128, 228, 166, 209, 81, 18, 58, 61, 32, 151, 82,
    246, 124, 134, 139, 30, 240, 121, 48, 84, 151, 104,
];

/// Describes the built-in model. Its weights stay in the binary until [`built_in_decoder`] unpacks them.
pub(crate) fn load_built_in() -> Result<Loaded, LoadError> {
    Ok(Loaded {
        name: NAME.to_owned(),
        config: DecoderConfig::parse(Path::new(NAME), BUILT_IN_CONFIG.as_bytes())?,
        decoder: OnceLock::new(),
        text: Text::reference(),
        weights_digest: DIGEST,
        reference: false,
    })
}

#[expect(
    clippy::expect_used,
    reason = "the weights are part of the binary, and the tests load them"
)]
pub(crate) fn built_in_decoder(config: DecoderConfig) -> Decoder {
    Shards::single(Path::new(NAME), WEIGHTS.to_vec())
        .and_then(|shards| Decoder::build(config, &shards))
        .expect("the built-in weights are valid")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, EngineOptions, ModelSource, PrefillStep, SamplingOptions};

    #[test]
    fn the_digest_is_that_of_the_files() {
        let shards = Shards::single(Path::new(NAME), WEIGHTS.to_vec()).unwrap();
        assert_eq!(shards.digest(BUILT_IN_CONFIG.as_bytes()), DIGEST);
    }

    #[test]
    fn the_weights_are_unpacked_by_the_first_computation() {
        let engine = Engine::load(&ModelSource::BuiltIn, &EngineOptions::default()).unwrap();
        let mut generation = engine.begin(&[1, 2], SamplingOptions::default()).unwrap();
        assert!(engine.shared.decoder.get().is_none());
        generation.prefill().unwrap();
        assert!(engine.shared.decoder.get().is_some());
    }

    #[test]
    fn model_completes_english_words_late_in_a_long_text() {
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
