//! Loads a model's weights and computes their digest: from a directory, from the binary, or generated from a seed.

mod builtin;
mod error;
mod folder;
mod reference;
mod safetensors;

pub use builtin::BUILT_IN_CONFIG;
pub(crate) use builtin::{built_in_decoder, load_built_in};
pub use error::LoadError;
pub(crate) use folder::{load_folder, name_of};
pub use reference::ReferenceConfig;
pub(crate) use reference::load_reference;
pub(crate) use safetensors::{Shards, read_index};

use std::sync::OnceLock;

use crate::config::DecoderConfig;
use crate::decoder::Decoder;
use crate::text::Text;

/// Everything that an engine needs of a model.
pub(crate) struct Loaded {
    pub(crate) name: String,
    pub(crate) config: DecoderConfig,
    /// The decoder with its weights. Empty until first use for the built-in model; any other is loaded at once, so that errors stop the
    /// start.
    pub(crate) decoder: OnceLock<Decoder>,
    pub(crate) text: Text,
    pub(crate) weights_digest: [u8; 32],
    pub(crate) reference: bool,
}
