//! Loads a model's weights and computes their digest: from a directory, from the binary, or generated from a seed.

mod builtin;
mod error;
mod folder;
mod reference;
mod safetensors;

pub use builtin::BUILT_IN_CONFIG;
pub(crate) use builtin::load_built_in;
pub use error::LoadError;
pub(crate) use folder::load_folder;
pub use reference::ReferenceConfig;
pub(crate) use reference::load_reference;
pub(crate) use safetensors::read_index;

use crate::decoder::Decoder;
use crate::text::Text;

/// Everything that an engine needs of a model.
pub(crate) struct Loaded {
    pub(crate) name: String,
    pub(crate) decoder: Decoder,
    pub(crate) text: Text,
    pub(crate) weights_digest: [u8; 32],
    pub(crate) reference: bool,
}
