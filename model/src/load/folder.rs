//! Loads a model from a Hugging Face directory.

use std::path::Path;

use serde_json::Value;

use super::safetensors::Shards;
use super::{LoadError, Loaded};
use crate::config::{DecoderConfig, read_json};
use crate::decoder::Decoder;
use crate::files;
use crate::info::Architecture;
use crate::text::Text;

/// Loads a model folder. The small files are read first, so an invalid configuration or tokenizer is found before gigabytes of
/// weights are read.
pub(crate) fn load_folder(folder: &Path) -> Result<Loaded, LoadError> {
    let config_file = folder.join(files::CONFIG);
    let config = DecoderConfig::read(&config_file)?;
    let text = Text::read(folder, config.vocab)?;
    let shards = Shards::read(folder)?;
    let mut weights_digest = shards.digest(&crate::config::read_bounded(&config_file, u64::MAX)?);
    if has_revised_windows(&config, &read_json::<Value>(&config_file)?) {
        weights_digest = blake3::derive_key("ultrakv 2026 model revised windows", &weights_digest);
    }
    let decoder = Decoder::build(config.clone(), &shards)?;
    let name = name_of(folder.canonicalize().as_deref().unwrap_or(folder));
    Ok(Loaded {
        name: name.unwrap_or_else(|| "model".to_owned()),
        config,
        decoder: decoder.into(),
        text,
        weights_digest,
        reference: false,
    })
}

/// Whether the first release gave this model other attention windows: it had no default for `sliding_window`, and ignored
/// Mistral's `layer_types`. Such a model needs other block keys, or the two releases would exchange wrong blocks.
fn has_revised_windows(config: &DecoderConfig, json: &Value) -> bool {
    let stated = json.get("sliding_window").and_then(Value::as_u64);
    let stated = stated.and_then(|window| usize::try_from(window).ok());
    let is_mistral = config.architecture == Architecture::Mistral;
    config
        .windows
        .iter()
        .any(|window| *window != stated && (is_mistral || window.is_some()))
}

/// Returns the folder's name or, for a hub cache path `models--ORG--NAME/snapshots/COMMIT`, the model's name on the hub.
pub(crate) fn name_of(folder: &Path) -> Option<String> {
    let own = |folder: &Path| Some(folder.file_name()?.to_string_lossy().into_owned());
    let of_hub = || {
        let snapshots = folder
            .parent()
            .filter(|parent| parent.ends_with("snapshots"))?;
        let name = own(snapshots.parent()?)?;
        Some(name.strip_prefix("models--")?.replace("--", "/"))
    };
    of_hub().or_else(|| own(folder))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_models_whose_windows_were_revised_get_new_block_keys() {
        let mixed = json!(["full_attention", "sliding_attention"]);
        let sliding = json!(["sliding_attention", "sliding_attention"]);
        for (fixture, field, value, expected) in [
            ("mistral", "layer_types", None, false),
            ("mistral", "layer_types", Some(sliding), false),
            ("mistral", "layer_types", Some(mixed), true),
            ("mistral", "sliding_window", Some(Value::Null), false),
            ("mistral", "sliding_window", None, true),
            ("qwen2", "sliding_window", Some(json!(40)), false),
            ("qwen2", "sliding_window", None, true),
            ("qwen3", "sliding_window", None, false),
            ("llama", "sliding_window", None, false),
        ] {
            let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
            let file = fixtures.join(fixture).join(files::CONFIG);
            let mut json: Value = read_json(&file).unwrap();
            json.as_object_mut().unwrap().remove(field);
            if let Some(value) = value {
                json[field] = value;
            }
            let config = DecoderConfig::parse(&file, json.to_string().as_bytes()).unwrap();
            assert_eq!(has_revised_windows(&config, &json), expected, "{json}");
        }
    }

    #[test]
    fn a_model_is_named_by_its_folder_or_as_its_hub_names_it() {
        for (folder, name) in [
            ("/models/smollm2", Some("smollm2")),
            (
                "/hub/models--acme--tiny-1.5/snapshots/0123abcd",
                Some("acme/tiny-1.5"),
            ),
            ("/hub/models--gpt2/snapshots/0123abcd", Some("gpt2")),
            ("/photos/snapshots/0123abcd", Some("0123abcd")),
            ("/snapshots/tiny", Some("tiny")),
            ("/", None),
        ] {
            assert_eq!(name_of(Path::new(folder)).as_deref(), name, "{folder}");
        }
    }
}
