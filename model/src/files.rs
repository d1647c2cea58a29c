//! Lists the files of a Hugging Face model that the engine needs, for the code that downloads them. The first files are checked
//! to decide whether the rest is worth downloading.

use std::collections::BTreeSet;
use std::path::Path;

use crate::config::DecoderConfig;
use crate::load::{LoadError, read_index};
use crate::text::Text;

/// The decoder's configuration. [`check_config`] needs only this file to decide whether the engine supports the model.
pub const CONFIG: &str = "config.json";
/// The tokenizer and chat files, each with whether it is required.
pub const TEXT: [(&str, bool); 4] = [
    ("tokenizer.json", true),
    ("tokenizer_config.json", false),
    ("chat_template.jinja", false),
    ("generation_config.json", false),
];
/// Optional: the special tokens of older checkpoints.
pub const SPECIAL_TOKENS: &str = "special_tokens_map.json";
/// All weights in one file. Where it is missing, [`WEIGHTS_INDEX`] is read.
pub const WEIGHTS: &str = "model.safetensors";
/// The index of sharded weights; [`shards`] lists its files.
pub const WEIGHTS_INDEX: &str = "model.safetensors.index.json";

/// Checks that the engine supports the decoder that a `config.json` describes.
///
/// # Errors
/// The [`LoadError`] that loading the whole folder would end with.
pub fn check_config(file: &Path) -> Result<(), LoadError> {
    DecoderConfig::read(file).map(drop)
}

/// Checks a model directory without reading its weights, which only have to exist.
///
/// # Errors
/// The [`LoadError`] that loading would end with.
pub fn check_folder(folder: &Path) -> Result<(), LoadError> {
    let config = DecoderConfig::read(&folder.join(CONFIG))?;
    Text::read(folder, config.vocab)?;
    let index = folder.join(WEIGHTS_INDEX);
    if folder.join(WEIGHTS).exists() {
        return Ok(());
    }
    if !index.exists() {
        let folder = folder.to_owned();
        return Err(LoadError::NoWeights { folder });
    }
    for shard in shards(&index)? {
        let file = folder.join(shard);
        std::fs::metadata(&file).map_err(|source| LoadError::Unreadable { file, source })?;
    }
    Ok(())
}

/// Returns the files that an index lists, all plain names in its own folder.
///
/// # Errors
/// If the index cannot be read, or lists any other kind of path.
pub fn shards(index: &Path) -> Result<BTreeSet<String>, LoadError> {
    Ok(read_index(index)?.into_values().collect())
}
