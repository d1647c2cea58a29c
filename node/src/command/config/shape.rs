//! Selects the model shape to plan for: from flags, a model's `config.json`, the `kv_cache` keys, or the built-in model.

use std::path::Path;

use serde::Deserialize;
use ultrakv_config::{KvDtype, Loaded, ModelSource, NumberType, PlanWarning, Shape};
use ultrakv_model::{BUILT_IN_CONFIG, ReferenceConfig};

use crate::args::PlanArguments;
use crate::command::block_on;
use crate::exit::{Failure, Status};
use crate::hub::{self, Part};

/// No model's `config.json` is this long.
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// A model shape and where it came from.
pub(crate) struct Found {
    /// The model's dimensions that determine the size of its keys and values.
    pub(crate) shape: Shape,
    /// A description of where the model shape came from.
    pub(super) from: String,
    /// The type of its keys and values.
    pub(crate) dtype: NumberType,
    /// Its layers with a window or a state, which the shape leaves out.
    other_layers: u16,
}

impl Found {
    pub(crate) fn warning(&self) -> Option<PlanWarning> {
        (self.other_layers > 0).then(|| PlanWarning {
            code: "plan.states_not_counted",
            message: format!(
                "{} more layers keep a window or a state, which each cached turn adds to these bytes",
                self.other_layers
            ),
            hint: "`python -m ultrakv.check` measures the bytes of a whole prompt".to_owned(),
        })
    }
}

/// The fields of a Hugging Face `config.json` that decide the size of keys and values.
#[derive(Deserialize)]
struct FolderConfig {
    num_hidden_layers: u16,
    num_attention_heads: u16,
    num_key_value_heads: Option<u16>,
    hidden_size: u32,
    head_dim: Option<u16>,
    /// With multi-head latent attention (MLA), the size of the latent vector that stands for all heads' keys and values.
    kv_lora_rank: Option<u16>,
    /// With MLA, the size of the positional key that is cached beside the latent vector.
    qk_rope_head_dim: Option<u16>,
    /// Hybrid models name their layers of full attention in one of these three ways.
    layer_types: Option<Vec<String>>,
    full_attention_interval: Option<u16>,
    linear_attn_config: Option<LinearAttention>,
}

#[derive(Deserialize)]
struct LinearAttention {
    full_attn_layers: Option<Vec<u16>>,
}

impl FolderConfig {
    /// The layers that keep pages for every token.
    fn paged_layers(&self) -> u16 {
        let is_full = |kind: &&String| ["full_attention", "attention"].contains(&kind.as_str());
        let by_type = self
            .layer_types
            .as_ref()
            .map(|it| it.iter().filter(is_full).count());
        let linear = self.linear_attn_config.as_ref();
        let listed = linear
            .and_then(|it| it.full_attn_layers.as_ref())
            .map(Vec::len);
        let counted = by_type
            .or(listed)
            .and_then(|count| u16::try_from(count).ok());
        let interval = self.full_attention_interval.unwrap_or(1).max(1);
        // A model with windows alone has the pages of all layers, as far as its prompts fit the window.
        counted
            .filter(|count| *count > 0)
            .unwrap_or(self.num_hidden_layers / interval)
    }
}

/// Determines the shape from the arguments and the settings.
pub(super) fn find(arguments: &PlanArguments, loaded: &Loaded) -> Result<Found, Failure> {
    let dtype = loaded.settings.model.kv_dtype.into();
    if let Some(folder) = &arguments.model_dir {
        let mut found = of_model(folder)?;
        if loaded.origins.contains_key("model.kv_dtype") {
            found.dtype = dtype;
        }
        return Ok(found);
    }
    let documented = loaded.shape;
    let typed = [arguments.layers, arguments.kv_heads, arguments.head_size];
    let named = typed.iter().any(Option::is_some)
        || documented.kv_heads.is_some()
        || documented.head_size.is_some();
    let mut other_layers = 0;
    let (base, mut from) = match &loaded.settings.model.source {
        ModelSource::Folder(folder) => {
            let found = of_model(folder)?;
            other_layers = found.other_layers;
            (found.shape, found.from)
        }
        // The documented keys never had a number of layers; the table they came with fits a 7B-class model.
        _ if named => (Shape::SEVEN_B, "a 7B-class model".to_owned()),
        ModelSource::Reference { .. } => (reference(), "the reference model".to_owned()),
        ModelSource::BuiltIn => {
            let found = of_config(BUILT_IN_CONFIG, "the built-in model".to_owned())?;
            (found.shape, found.from)
        }
    };
    let folder = matches!(loaded.settings.model.source, ModelSource::Folder(_));
    // A model folder's own shape takes precedence over the documented keys; explicit flags override both.
    let hinted = |hint: Option<u16>| if folder { None } else { hint };
    let shape = Shape {
        layers: arguments.layers.unwrap_or(base.layers),
        kv_heads: arguments
            .kv_heads
            .or(hinted(documented.kv_heads))
            .unwrap_or(base.kv_heads),
        head_size: arguments
            .head_size
            .or(hinted(documented.head_size))
            .unwrap_or(base.head_size),
    };
    if typed.iter().all(Option::is_some) {
        "your model".clone_into(&mut from);
    } else if shape != base {
        from.push_str(", with overrides");
    }
    Ok(Found {
        shape,
        from,
        dtype,
        other_layers,
    })
}

fn reference() -> Shape {
    let config = ReferenceConfig::standard(0);
    let narrow = |number: usize| u16::try_from(number).unwrap_or(u16::MAX);
    Shape {
        layers: narrow(config.layers),
        kv_heads: narrow(config.kv_heads),
        head_size: narrow(config.head_size),
    }
}

/// Reads the shape of a model folder, or of a model on the hub.
pub(crate) fn of_model(given: &Path) -> Result<Found, Failure> {
    of_folder(&block_on(hub::folder(given, Part::Config))?)
}

fn of_folder(folder: &Path) -> Result<Found, Failure> {
    let path = folder.join("config.json");
    let shown = path.display().to_string();
    let text = ultrakv_config::text::read(&path, CONFIG_BYTES_MAX).map_err(|error| {
        Failure::new(Status::Failed, format!("{shown}: cannot be read: {error}"))
            .hint("give a model directory in the Hugging Face layout")
    })?;
    of_config(&text, shown)
}

fn of_config(text: &str, shown: String) -> Result<Found, Failure> {
    let invalid = |error| Failure::new(Status::Failed, format!("{shown}: {error}"));
    let whole: serde_json::Value = serde_json::from_str(text).map_err(invalid)?;
    // A multimodal model nests the configuration of its language model.
    let nested = whole.get("text_config").filter(|it| it.is_object());
    let config = FolderConfig::deserialize(nested.unwrap_or(&whole)).map_err(invalid)?;
    let heads = u32::from(config.num_attention_heads.max(1));
    let even = u16::try_from(config.hidden_size / heads).unwrap_or(u16::MAX);
    let (kv_heads, head_size) = match config.kv_lora_rank.zip(config.qk_rope_head_dim) {
        // One vector a layer, which is as large as a key and a value of half its size.
        Some((latent, positional)) => (1, latent.midpoint(positional)),
        None => (
            config
                .num_key_value_heads
                .unwrap_or(config.num_attention_heads),
            config.head_dim.unwrap_or(even),
        ),
    };
    let shape = Shape {
        layers: config.paged_layers(),
        kv_heads,
        head_size,
    };
    let parts = nested.into_iter().chain([&whole]);
    let mut names = parts.flat_map(|part| [&part["dtype"], &part["torch_dtype"]]);
    let dtype = names.find_map(|name| name.as_str()?.parse().ok());
    Ok(Found {
        shape,
        from: shown,
        dtype: dtype.unwrap_or(KvDtype::Bf16.into()),
        other_layers: config.num_hidden_layers.saturating_sub(shape.layers),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shape_is_read_from_each_kind_of_configuration() {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |text: &str| {
            std::fs::write(folder.path().join("config.json"), text).expect("written");
            of_folder(folder.path())
                .map(|found| found.shape)
                .map_err(|failure| failure.status)
        };
        let plain = r#"{"num_hidden_layers": 32, "num_attention_heads": 32, "hidden_size": 4096, "other": []}"#;
        assert_eq!(write(plain), Ok(Shape::SEVEN_B));
        let grouped = r#"{"num_hidden_layers": 4, "num_attention_heads": 8, "num_key_value_heads": 2, "hidden_size": 64, "head_dim": 16}"#;
        assert_eq!(
            write(grouped),
            Ok(Shape {
                layers: 4,
                kv_heads: 2,
                head_size: 16
            })
        );
        let nested = format!(r#"{{"text_config": {plain}}}"#);
        assert_eq!(write(&nested), Ok(Shape::SEVEN_B));
        let latent = r#"{"num_hidden_layers": 61, "num_attention_heads": 128, "hidden_size": 7168, "kv_lora_rank": 512, "qk_rope_head_dim": 64}"#;
        let numbers = write(latent).map(|shape| 2 * shape.kv_heads * shape.head_size);
        assert_eq!(numbers, Ok(576));
        assert_eq!(write("{}"), Err(Status::Failed));
    }

    #[test]
    fn a_token_has_the_models_own_type_in_its_layers_of_full_attention() {
        for (fields, layers, number_bytes) in [
            (r#""torch_dtype": "float32""#, 8, 4),
            (r#""dtype": "bfloat16", "full_attention_interval": 4"#, 2, 2),
            (
                r#""layer_types": ["sliding_attention", "full_attention"]"#,
                1,
                2,
            ),
            (
                r#""linear_attn_config": {"full_attn_layers": [3, 6, 8]}"#,
                3,
                2,
            ),
        ] {
            let config = format!(
                r#"{{"num_hidden_layers": 8, "num_attention_heads": 1, "hidden_size": 1, {fields}}}"#
            );
            let found = of_config(&config, String::new()).expect(fields);
            assert_eq!(
                found.shape.token_bytes(found.dtype),
                2 * layers * number_bytes
            );
            assert_eq!(found.warning().is_some(), layers < 8, "{fields}");
        }
    }
}
