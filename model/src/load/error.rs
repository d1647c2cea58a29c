//! Model loading errors. Each names the file, field or tensor at fault, and what to do.

use std::path::PathBuf;

/// Why a model was not loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file could not be read.
    #[error("cannot read {file}", file = file.display())]
    Unreadable {
        /// The path of the model file that could not be read.
        file: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file is larger than what the loader accepts for its kind.
    #[error("{file} has {found} bytes, the limit is {limit}", file = file.display())]
    TooLarge {
        /// The path of the model file that is too large.
        file: PathBuf,
        /// The file's size.
        found: u64,
        /// The largest accepted size of the model file.
        limit: u64,
    },
    /// A file is not JSON of the expected structure.
    #[error("{file} is not valid JSON of the expected structure", file = file.display())]
    BadJson {
        /// The path of the model file whose JSON is invalid.
        file: PathBuf,
        /// The parser's error, with line and column.
        source: serde_json::Error,
    },
    /// A field is missing from a JSON file of the model.
    #[error("{file} lacks `{field}`", file = file.display())]
    MissingField {
        /// The path of the model file that lacks the field.
        file: PathBuf,
        /// The name of the missing field.
        field: &'static str,
    },
    /// A field in a JSON file of the model has an invalid value.
    #[error("{file}: `{field}` is {value}: {why}", file = file.display())]
    BadField {
        /// The path of the model file that has the invalid field.
        file: PathBuf,
        /// The name of the field whose value is invalid.
        field: &'static str,
        /// The invalid value of the field.
        value: String,
        /// The requirement that the field's value violates.
        why: String,
    },
    /// The decoder's architecture is not supported.
    #[error("{file}: the architecture `{found}` is not supported", file = file.display())]
    UnsupportedArchitecture {
        /// The path of the file that specifies the unsupported architecture.
        file: PathBuf,
        /// The architecture that the file specifies.
        found: String,
    },
    /// The RoPE scaling type is not supported.
    #[error("{file}: the RoPE type `{found}` is not supported", file = file.display())]
    UnsupportedRope {
        /// The path of the file that specifies the unsupported RoPE scaling.
        file: PathBuf,
        /// The unsupported RoPE scaling type that the file specifies.
        found: String,
    },
    /// The weights' index is wrong.
    #[error("{file}: {why}", file = file.display())]
    BadIndex {
        /// The path of the invalid index of weights files.
        file: PathBuf,
        /// What is wrong with the index of weights files.
        why: String,
    },
    /// A weights file is truncated or has an invalid header.
    #[error("{file} is not a valid safetensors file: {why}", file = file.display())]
    BadWeights {
        /// The path of the invalid weights file.
        file: PathBuf,
        /// What is wrong with the weights file.
        why: String,
    },
    /// The folder has no weights.
    #[error("{folder} has neither model.safetensors nor model.safetensors.index.json", folder = folder.display())]
    NoWeights {
        /// The model folder that has no weights.
        folder: PathBuf,
    },
    /// A tensor that the configuration requires is in no weights file.
    #[error("{origin} has no tensor `{tensor}`", origin = origin.display())]
    MissingTensor {
        /// Where the missing tensor was expected: the model's folder, or the file that the index names.
        origin: PathBuf,
        /// The name of the missing tensor.
        tensor: String,
    },
    /// A tensor's shape does not match the configuration.
    #[error("{file}: the tensor `{tensor}` has shape {found:?}, but config.json requires {expected:?}", file = file.display())]
    WrongShape {
        /// The path of the weights file that has the wrongly shaped tensor.
        file: PathBuf,
        /// The name of the tensor whose shape is wrong.
        tensor: String,
        /// The tensor's shape.
        found: Vec<usize>,
        /// The shape that the configuration implies.
        expected: Vec<usize>,
    },
    /// A tensor is in a number format that the engine does not read.
    #[error("{file}: the tensor `{tensor}` is {found}", file = file.display())]
    WrongDtype {
        /// The path of the weights file whose tensor has an unsupported number format.
        file: PathBuf,
        /// The name of the tensor whose number format is unsupported.
        tensor: String,
        /// The tensor's number format.
        found: String,
    },
    /// A tensor holds an infinity or a NaN.
    #[error("{file}: the tensor `{tensor}` holds a value that is not finite", file = file.display())]
    NotFinite {
        /// The path of the weights file whose tensor holds an infinity or a NaN.
        file: PathBuf,
        /// The name of the tensor that holds an infinity or a NaN.
        tensor: String,
    },
    /// The tokenizer is unusable.
    #[error("{file}: {why}", file = file.display())]
    BadTokenizer {
        /// The path of the unusable tokenizer file.
        file: PathBuf,
        /// Why the tokenizer is unusable.
        why: String,
    },
    /// The chat template does not parse.
    #[error("{file}: the chat template is invalid: {why}", file = file.display())]
    BadTemplate {
        /// The path of the file whose chat template does not parse.
        file: PathBuf,
        /// Why the chat template does not parse.
        why: String,
    },
    /// An engine option is invalid.
    #[error("{option} is {value}: {why}")]
    BadOption {
        /// The name of the invalid engine option.
        option: &'static str,
        /// The given value of the invalid engine option.
        value: String,
        /// The requirement that the engine option violates.
        why: String,
    },
    /// The compute threads could not be started.
    #[error("cannot start the compute threads: {why}")]
    Threads {
        /// The system's error message.
        why: String,
    },
    /// A tensor error, which this version never returns; kept for programs that match on it.
    #[error("cannot build the decoder")]
    Tensors {
        /// The cause of the tensor error.
        source: Box<dyn core::error::Error + Send + Sync>,
    },
}

impl LoadError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Unreadable { .. } => "model_unreadable",
            Self::TooLarge { .. } => "model_file_too_large",
            Self::BadJson { .. } => "model_bad_json",
            Self::MissingField { .. } => "model_missing_field",
            Self::BadField { .. } => "model_bad_field",
            Self::UnsupportedArchitecture { .. } => "model_unsupported_architecture",
            Self::UnsupportedRope { .. } => "model_unsupported_rope",
            Self::BadIndex { .. } => "model_bad_index",
            Self::BadWeights { .. } => "model_bad_weights",
            Self::NoWeights { .. } => "model_no_weights",
            Self::MissingTensor { .. } => "model_missing_tensor",
            Self::WrongShape { .. } => "model_wrong_shape",
            Self::WrongDtype { .. } => "model_wrong_dtype",
            Self::NotFinite { .. } => "model_not_finite",
            Self::BadTokenizer { .. } => "model_bad_tokenizer",
            Self::BadTemplate { .. } => "model_bad_template",
            Self::BadOption { .. } => "model_bad_option",
            Self::Threads { .. } => "model_threads",
            Self::Tensors { .. } => "model_tensors",
        }
    }
}
