//! Reads weights from a safetensors file, or from shards listed in an index.
//!
//! Header, offsets, names, shapes, element types and finiteness are all validated before use. Files are read and not
//! memory-mapped, because truncating a mapped file would kill the process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use half::{bf16, f16};
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde::Deserialize;
use ultrakv_base::to_u64;

use super::LoadError;
use crate::config::{read_bounded, read_json};
use crate::decoder::WeightSource;
use crate::files;

/// The most weights files of one model; the largest published ones have a few hundred.
const SHARDS_MAX: usize = 4096;
/// The size limit of one weights file. Publishers split weights at 5 to 50 GB.
const SHARD_BYTES_MAX: u64 = 256 << 30;

/// The weights of a folder, in memory.
pub(crate) struct Shards {
    folder: PathBuf,
    files: Vec<(PathBuf, Vec<u8>)>,
    /// Position in `files` of each tensor's file, if the weights have an index.
    index: Option<BTreeMap<String, usize>>,
}

#[derive(Deserialize)]
struct RawIndex {
    weight_map: BTreeMap<String, String>,
}

impl Shards {
    /// Reads all weights files of a folder.
    pub(crate) fn read(folder: &Path) -> Result<Self, LoadError> {
        let single = folder.join(files::WEIGHTS);
        let index_file = folder.join(files::WEIGHTS_INDEX);
        if single.exists() {
            return Self::single(folder, read_bounded(&single, SHARD_BYTES_MAX)?);
        }
        if !index_file.exists() {
            return Err(LoadError::NoWeights {
                folder: folder.to_path_buf(),
            });
        }
        let weight_map = read_index(&index_file)?;
        let names: BTreeSet<&String> = weight_map.values().collect();
        let mut files = Vec::new();
        for name in &names {
            let file = folder.join(name);
            let bytes = read_bounded(&file, SHARD_BYTES_MAX)?;
            files.push((file, bytes));
        }
        let positions: BTreeMap<&String, usize> = names.into_iter().zip(0..).collect();
        let position_of = |name: &String| positions.get(name).copied();
        let index = weight_map
            .iter()
            .filter_map(|(tensor, name)| Some((tensor.clone(), position_of(name)?)))
            .collect();
        Self {
            folder: folder.to_path_buf(),
            files,
            index: Some(index),
        }
        .checked()
    }

    /// Wraps and checks the bytes of a model's single, unsharded safetensors file.
    pub(crate) fn single(folder: &Path, bytes: Vec<u8>) -> Result<Self, LoadError> {
        Self {
            folder: folder.to_path_buf(),
            files: vec![(folder.join(files::WEIGHTS), bytes)],
            index: None,
        }
        .checked()
    }

    /// Parses every header once, so that a corrupt weights file is reported by name.
    fn checked(self) -> Result<Self, LoadError> {
        for (file, bytes) in &self.files {
            parse(file, bytes)?;
        }
        Ok(self)
    }

    /// BLAKE3 over the configuration and every weights file, in the order of their names.
    pub(crate) fn digest(&self, config: &[u8]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("ultrakv 2026 model folder weights");
        for bytes in
            core::iter::once(config).chain(self.files.iter().map(|(_, bytes)| bytes.as_slice()))
        {
            hasher.update(&to_u64(bytes.len()).to_le_bytes());
            hasher.update(bytes);
        }
        *hasher.finalize().as_bytes()
    }
}

impl WeightSource for Shards {
    fn tensor(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, LoadError> {
        let position = match &self.index {
            None => Some(0),
            Some(index) => index.get(name).copied(),
        };
        let missing = |origin: &Path| LoadError::MissingTensor {
            origin: origin.to_path_buf(),
            tensor: name.to_owned(),
        };
        let (file, bytes) = position
            .and_then(|position| self.files.get(position))
            .ok_or_else(|| missing(&self.folder))?;
        let tensors = parse(file, bytes)?;
        let view = tensors.tensor(name).map_err(|_| missing(file))?;
        if view.shape() != shape {
            return Err(LoadError::WrongShape {
                file: file.clone(),
                tensor: name.to_owned(),
                found: view.shape().to_vec(),
                expected: shape.to_vec(),
            });
        }
        let numbers = numbers(&view).ok_or_else(|| LoadError::WrongDtype {
            file: file.clone(),
            tensor: name.to_owned(),
            found: format!("{:?}", view.dtype()),
        })?;
        if numbers.iter().all(|number| number.is_finite()) {
            Ok(numbers)
        } else {
            Err(LoadError::NotFinite {
                file: file.clone(),
                tensor: name.to_owned(),
            })
        }
    }
}

/// Reads an index: the file name of each tensor, within the index's folder.
pub(crate) fn read_index(file: &Path) -> Result<BTreeMap<String, String>, LoadError> {
    let bad = |why: String| LoadError::BadIndex {
        file: file.to_path_buf(),
        why,
    };
    let raw: RawIndex = read_json(file)?;
    let names: BTreeSet<&String> = raw.weight_map.values().collect();
    if names.len() > SHARDS_MAX {
        return Err(bad(format!(
            "it names {} shards, the limit is {SHARDS_MAX}",
            names.len()
        )));
    }
    for name in names {
        let mut parts = Path::new(name.as_str()).components();
        if !matches!(
            (parts.next(), parts.next()),
            (Some(Component::Normal(_)), None)
        ) {
            return Err(bad(format!(
                "the shard `{name}` is not a plain file name in this folder"
            )));
        }
    }
    Ok(raw.weight_map)
}

fn parse<'a>(file: &Path, bytes: &'a [u8]) -> Result<SafeTensors<'a>, LoadError> {
    SafeTensors::deserialize(bytes).map_err(|error| LoadError::BadWeights {
        file: file.to_path_buf(),
        why: error.to_string(),
    })
}

/// A tensor's numbers, if it is in a format that the engine reads.
fn numbers(view: &TensorView<'_>) -> Option<Vec<f32>> {
    let bytes = view.data();
    Some(match view.dtype() {
        Dtype::F32 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|x| f32::from_le_bytes(*x))
            .collect(),
        Dtype::F16 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|x| f16::from_le_bytes(*x).to_f32())
            .collect(),
        Dtype::BF16 => bytes
            .as_chunks()
            .0
            .iter()
            .map(|x| bf16::from_le_bytes(*x).to_f32())
            .collect(),
        _ => return None,
    })
}
