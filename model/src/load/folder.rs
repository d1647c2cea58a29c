//! Loads a model from a Hugging Face directory.

use std::path::Path;

use super::safetensors::Shards;
use super::{LoadError, Loaded};
use crate::config::DecoderConfig;
use crate::decoder::Decoder;
use crate::files;
use crate::text::Text;

/// Loads a folder. The cheap and telling files come first: a wrong configuration or tokenizer is found
/// before gigabytes are read.
pub(crate) fn load_folder(folder: &Path) -> Result<Loaded, LoadError> {
    let config_file = folder.join(files::CONFIG);
    let config = DecoderConfig::read(&config_file)?;
    let text = Text::read(folder, config.vocab)?;
    let shards = Shards::read(folder)?;
    let weights_digest = shards.digest(&crate::config::read_bounded(&config_file, u64::MAX)?);
    let decoder = Decoder::build(config, &shards)?;
    let name = name_of(folder.canonicalize().as_deref().unwrap_or(folder));
    Ok(Loaded {
        name: name.unwrap_or_else(|| "model".to_owned()),
        decoder,
        text,
        weights_digest,
        reference: false,
    })
}

/// The folder's own name; in the cache of a hub, where it is `models--ORG--NAME/snapshots/COMMIT`, the
/// name that the model has there.
fn name_of(folder: &Path) -> Option<String> {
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
    use super::*;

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
