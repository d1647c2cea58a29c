//! Finds a checkpoint's chat template and special tokens, with the precedence that Transformers gives its files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::config::{read_bounded, read_json};
use crate::files;
use crate::load::LoadError;

/// Largest template file; published ones have a few kilobytes.
const TEMPLATE_BYTES_MAX: u64 = 4 << 20;

/// The chat template and special tokens of a model folder.
pub(super) struct ChatFiles {
    pub(super) template: Option<String>,
    /// The template's source file, for error messages.
    pub(super) template_file: PathBuf,
    /// The texts of `bos_token`, `eos_token` and the like.
    pub(super) special_tokens: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
struct RawTokenizerConfig {
    chat_template: Option<RawTemplates>,
    #[serde(flatten)]
    rest: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum RawTemplates {
    One(String),
    Named(Vec<RawTemplate>),
}

#[derive(Deserialize)]
struct RawTemplate {
    name: String,
    template: String,
}

impl ChatFiles {
    /// Reads a model folder's chat template and special tokens. The template is `chat_template.jinja` if there is one, or else the one
    /// named `default`, or the only one, in `tokenizer_config.json`.
    pub(super) fn read(folder: &Path) -> Result<Self, LoadError> {
        let config_file = folder.join("tokenizer_config.json");
        let mut config: RawTokenizerConfig = read_optional(&config_file)?;
        if !config.rest.contains_key("added_tokens_decoder") {
            let legacy: BTreeMap<_, _> = read_optional(&folder.join(files::SPECIAL_TOKENS))?;
            config.rest.extend(legacy);
        }
        let file = folder.join("chat_template.jinja");
        let (template_file, template) = if file.exists() {
            let bytes = read_bounded(&file, TEMPLATE_BYTES_MAX)?;
            let source = String::from_utf8(bytes).map_err(|error| LoadError::BadTemplate {
                file: file.clone(),
                why: error.to_string(),
            })?;
            (file, Some(source))
        } else {
            (config_file, default_template(config.chat_template))
        };
        let special_token = |(name, value): (String, Value)| {
            let text = value.get("content").unwrap_or(&value).as_str()?;
            name.ends_with("_token").then(|| (name, text.to_owned()))
        };
        Ok(Self {
            template,
            template_file,
            special_tokens: config.rest.into_iter().filter_map(special_token).collect(),
        })
    }
}

fn read_optional<T: DeserializeOwned + Default>(file: &Path) -> Result<T, LoadError> {
    if file.exists() {
        read_json(file)
    } else {
        Ok(T::default())
    }
}

fn default_template(templates: Option<RawTemplates>) -> Option<String> {
    match templates? {
        RawTemplates::One(template) => Some(template),
        RawTemplates::Named(mut templates) => {
            let default = templates
                .iter()
                .position(|template| template.name == "default");
            let index = default.or((templates.len() == 1).then_some(0))?;
            Some(templates.swap_remove(index).template)
        }
    }
}
