//! A BERT sentence encoder: turns a short text into a vector that stands for its meaning.
//!
//! The vector is the mean of the last layer's rows, as in the MiniLM models of Sentence Transformers.
//!
//! # Source
//! J. Devlin et al., *BERT* (2018); N. Reimers and I. Gurevych, *Sentence-BERT* (2019).

use std::path::Path;

use serde::Deserialize;
use ultrakv_base::to_usize;

use crate::config::read_json;
use crate::decoder::WeightSource;
use crate::files;
use crate::kernel::PackedMatrix;
use crate::kernel::isa::{Isa, Kernel, Lanes};
use crate::kernel::math::{dot, exp, exponentials};
use crate::load::{LoadError, Shards, name_of};
use crate::text::{Text, TokenizeError};

/// The fields of `config.json`. Their narrow types keep every product of dimensions from overflowing.
#[derive(Deserialize)]
struct Config {
    vocab_size: u32,
    hidden_size: u16,
    intermediate_size: u16,
    num_hidden_layers: u8,
    num_attention_heads: u8,
    max_position_embeddings: u16,
    type_vocab_size: u8,
    layer_norm_eps: f32,
    hidden_act: String,
    position_embedding_type: Option<String>,
}

/// A loaded sentence model.
pub struct Encoder {
    name: String,
    text: Text,
    width: usize,
    head_size: usize,
    words: Vec<f32>,
    /// The embedding of each position, plus that of the first token type.
    positions: Vec<f32>,
    norm: Norm,
    layers: Vec<Layer>,
}

struct Layer {
    query: PackedMatrix,
    key: PackedMatrix,
    value: PackedMatrix,
    attention_out: PackedMatrix,
    attention_norm: Norm,
    up: PackedMatrix,
    down: PackedMatrix,
    norm: Norm,
}

/// A layer normalization.
struct Norm {
    scale: Vec<f32>,
    bias: Vec<f32>,
    epsilon: f32,
}

impl Config {
    fn read(file: &Path) -> Result<Self, LoadError> {
        let bad = |field, value: String, why: &str| LoadError::BadField {
            file: file.to_owned(),
            field,
            value,
            why: why.to_owned(),
        };
        let json: serde_json::Value = read_json(file)?;
        let kind = json.get("model_type").cloned().unwrap_or_default();
        if kind != "bert" {
            let why = "an embedding model must be a BERT model";
            return Err(bad("model_type", kind.to_string(), why));
        }
        let config: Self = read_json(file)?;
        let width = config.hidden_size;
        let heads = config.num_attention_heads.into();
        let sizes = [
            width,
            config.intermediate_size,
            config.type_vocab_size.into(),
        ];
        if sizes.contains(&0) || !width.is_multiple_of(heads) || config.max_position_embeddings == 0
        {
            let why = "the heads must divide it, and no size may be zero";
            return Err(bad("hidden_size", width.to_string(), why));
        }
        if config.hidden_act != "gelu" {
            return Err(bad(
                "hidden_act",
                config.hidden_act,
                "only gelu is supported",
            ));
        }
        match &config.position_embedding_type {
            Some(kind) if kind != "absolute" => Err(bad(
                "position_embedding_type",
                kind.clone(),
                "only absolute positions are supported",
            )),
            _ => Ok(config),
        }
    }
}

impl Encoder {
    /// Checks that a `config.json` describes a supported model.
    ///
    /// # Errors
    /// The [`LoadError`] that loading the whole folder would end with.
    pub fn check_config(file: &Path) -> Result<(), LoadError> {
        Config::read(file).map(drop)
    }

    /// Loads a model from a Hugging Face directory.
    ///
    /// # Errors
    /// [`LoadError`] names the file, field or tensor that is wrong.
    pub fn load(folder: &Path) -> Result<Self, LoadError> {
        let config = Config::read(&folder.join(files::CONFIG))?;
        let vocab = to_usize(config.vocab_size);
        let text = Text::read(folder, vocab)?;
        let weights = Shards::read(folder)?;
        let width = config.hidden_size.into();
        let inner = config.intermediate_size.into();
        let norm = |name: &str| {
            Ok::<_, LoadError>(Norm {
                scale: weights.tensor(&format!("{name}.LayerNorm.weight"), &[width])?,
                bias: weights.tensor(&format!("{name}.LayerNorm.bias"), &[width])?,
                epsilon: config.layer_norm_eps,
            })
        };
        let layer = |index: u8| {
            let name = |part: &str| format!("encoder.layer.{index}.{part}");
            let matrix = |part: &str, outputs: usize, inputs: usize| {
                let numbers = weights.tensor(&(name(part) + ".weight"), &[outputs, inputs])?;
                let bias = weights.tensor(&(name(part) + ".bias"), &[outputs])?;
                Ok::<_, LoadError>(PackedMatrix::pack(&[&numbers], inputs).with_bias(bias))
            };
            Ok(Layer {
                query: matrix("attention.self.query", width, width)?,
                key: matrix("attention.self.key", width, width)?,
                value: matrix("attention.self.value", width, width)?,
                attention_out: matrix("attention.output.dense", width, width)?,
                attention_norm: norm(&name("attention.output"))?,
                up: matrix("intermediate.dense", inner, width)?,
                down: matrix("output.dense", width, inner)?,
                norm: norm(&name("output"))?,
            })
        };
        let table = |name: &str, rows: usize| {
            weights.tensor(
                &format!("embeddings.{name}_embeddings.weight"),
                &[rows, width],
            )
        };
        let mut positions = table("position", config.max_position_embeddings.into())?;
        let types = table("token_type", config.type_vocab_size.into())?;
        for row in positions.chunks_exact_mut(width) {
            add(row, &types, 1.0);
        }
        let layers = (0..config.num_hidden_layers).map(layer);
        Ok(Self {
            name: name_of(folder).unwrap_or_default(),
            text,
            width,
            head_size: width / usize::from(config.num_attention_heads),
            words: table("word", vocab)?,
            positions,
            norm: norm("embeddings")?,
            layers: layers.collect::<Result<_, LoadError>>()?,
        })
    }

    /// The model's name on the hub, or that of its folder.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The vector of a text. One that is longer than the model's context is encoded in parts.
    ///
    /// # Errors
    /// If the tokenizer fails.
    pub fn embed(&self, text: &str) -> Result<Vec<f32>, TokenizeError> {
        let tokens = self.text.encode(text, true)?;
        let mut mean = vec![0.0; self.width];
        Isa::detect().run(Embedding {
            encoder: self,
            tokens: &tokens,
            mean: &mut mean,
        });
        Ok(mean)
    }

    /// The last layer's rows, for as many tokens as the model has positions.
    #[inline(always)]
    fn rows<V: Lanes>(&self, tokens: &[u32]) -> Vec<f32> {
        let mut rows = Vec::with_capacity(tokens.len() * self.width);
        for token in tokens {
            let index = to_usize(*token);
            rows.extend(
                self.words
                    .chunks_exact(self.width)
                    .nth(index)
                    .unwrap_or_default(),
            );
        }
        self.norm.add_and_apply(&mut rows, &self.positions);
        for layer in &self.layers {
            let attended = layer
                .attention_out
                .multiply(&self.attend::<V>(layer, &rows));
            layer.attention_norm.add_and_apply(&mut rows, &attended);
            let mut inner = layer.up.multiply(&rows);
            for x in &mut inner {
                *x = gelu(*x);
            }
            layer
                .norm
                .add_and_apply(&mut rows, &layer.down.multiply(&inner));
        }
        rows
    }

    /// The attention of every row to every row.
    #[inline(always)]
    fn attend<V: Lanes>(&self, layer: &Layer, rows: &[f32]) -> Vec<f32> {
        let [queries, keys, values] =
            [&layer.query, &layer.key, &layer.value].map(|matrix| matrix.multiply(rows));
        let size = self.head_size;
        let scale = float(self.head_size).sqrt();
        let heads = self.width / size;
        let mut out = vec![0.0; rows.len()];
        let mut weights = vec![0.0; rows.len() / self.width];
        let pairs = queries.chunks_exact(size).zip(out.chunks_exact_mut(size));
        for (head, (query, out)) in (0..heads).cycle().zip(pairs) {
            let keys = keys.chunks_exact(size).skip(head).step_by(heads);
            for (weight, key) in weights.iter_mut().zip(keys) {
                *weight = dot::<V>(key, query) / scale;
            }
            let sum = exponentials(&mut weights);
            let values = values.chunks_exact(size).skip(head).step_by(heads);
            for (value, weight) in values.zip(&weights) {
                add(out, value, weight / sum);
            }
        }
        out
    }
}

impl core::fmt::Debug for Encoder {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_tuple("Encoder").field(&self.name).finish()
    }
}

/// Adds the mean of a text's rows to `mean`.
struct Embedding<'a> {
    encoder: &'a Encoder,
    tokens: &'a [u32],
    mean: &'a mut [f32],
}

impl Kernel for Embedding<'_> {
    #[inline(always)]
    fn run<V: Lanes>(self) {
        let width = self.encoder.width;
        for part in self.tokens.chunks(self.encoder.positions.len() / width) {
            for row in self.encoder.rows::<V>(part).chunks_exact(width) {
                add(self.mean, row, 1.0 / float(self.tokens.len()));
            }
        }
    }
}

impl Norm {
    /// Adds `other` to the rows, and normalizes each.
    fn add_and_apply(&self, rows: &mut [f32], other: &[f32]) {
        add(rows, other, 1.0);
        for row in rows.chunks_exact_mut(self.scale.len()) {
            let count = float(row.len());
            let mean = row.iter().sum::<f32>() / count;
            let variance = row.iter().map(|x| (x - mean).powi(2)).sum::<f32>() / count;
            let deviation = (variance + self.epsilon).sqrt();
            for ((x, scale), bias) in row.iter_mut().zip(&self.scale).zip(&self.bias) {
                *x = (*x - mean) / deviation * scale + bias;
            }
        }
    }
}

#[inline(always)]
fn add(sums: &mut [f32], terms: &[f32], factor: f32) {
    for (sum, term) in sums.iter_mut().zip(terms) {
        *sum += term * factor;
    }
}

/// `x` times the normal distribution's share below `x`.
///
/// # Source
/// Abramowitz and Stegun, formula 7.1.26, for the error function; it is off by at most 1.5e-7.
#[inline(always)]
fn gelu(x: f32) -> f32 {
    let z = x.abs() * core::f32::consts::FRAC_1_SQRT_2;
    let t = 1.0 / (1.0 + 0.327_591_1 * z);
    let terms = [
        1.061_405_4,
        -1.453_152,
        1.421_413_8,
        -0.284_496_72,
        0.254_829_6,
    ];
    let tail = terms.iter().fold(0.0, |sum, term| (sum + term) * t) * exp(-z * z) / 2.0;
    x * if x < 0.0 { tail } else { 1.0 - tail }
}

fn float(count: usize) -> f32 {
    u16::try_from(count).unwrap_or(u16::MAX).into()
}
