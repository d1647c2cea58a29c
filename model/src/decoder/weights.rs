//! Builds a decoder by requesting from a [`WeightSource`] exactly the tensor names and shapes that the configuration implies.

use rayon::prelude::*;
use ultrakv_base::to_u64;

use super::{Decoder, Layer};
use crate::config::DecoderConfig;
use crate::kernel::PackedMatrix;
use crate::load::LoadError;

/// A source of decoder weights, by the tensor names of Hugging Face checkpoints.
pub(crate) trait WeightSource: Sync {
    /// The numbers of a tensor, row-major, checked to have `shape` and to be finite.
    fn tensor(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, LoadError>;
}

impl Decoder {
    /// Reads and packs all weights, layers in parallel.
    pub(crate) fn build(
        config: DecoderConfig,
        source: &impl WeightSource,
    ) -> Result<Self, LoadError> {
        let embedding =
            source.tensor("model.embed_tokens.weight", &[config.vocab, config.hidden])?;
        let head = if config.tied {
            PackedMatrix::pack(&[&embedding], config.hidden)
        } else {
            let head = source.tensor("lm_head.weight", &[config.vocab, config.hidden])?;
            PackedMatrix::pack(&[&head], config.hidden)
        };
        let layers = (0..config.layers())
            .into_par_iter()
            .map(|index| Layer::build(&config, index, source))
            .collect::<Result<Vec<_>, _>>()?;
        let norm = source.tensor("model.norm.weight", &[config.hidden])?;
        let (frequencies, attention_factor) = config.rope.frequencies(config.head_size);
        Ok(Self {
            embedding,
            head,
            config,
            layers,
            norm,
            frequencies,
            attention_factor,
        })
    }
}

impl Layer {
    fn build(
        config: &DecoderConfig,
        index: usize,
        source: &impl WeightSource,
    ) -> Result<Self, LoadError> {
        let name = |part: &str| format!("model.layers.{index}.{part}");
        let linear = |parts: &[(&str, usize)],
                      inputs: usize,
                      bias: bool|
         -> Result<PackedMatrix, LoadError> {
            let weights = parts
                .iter()
                .map(|(part, outputs)| {
                    source.tensor(&name(&format!("{part}.weight")), &[*outputs, inputs])
                })
                .collect::<Result<Vec<_>, _>>()?;
            let slices: Vec<&[f32]> = weights.iter().map(Vec::as_slice).collect();
            let packed = PackedMatrix::pack(&slices, inputs);
            if !bias {
                return Ok(packed);
            }
            let biases = parts
                .iter()
                .map(|(part, outputs)| source.tensor(&name(&format!("{part}.bias")), &[*outputs]))
                .collect::<Result<Vec<_>, _>>()?;
            Ok(packed.with_bias(biases.concat()))
        };
        let head_norm = |part: &str| {
            if config.qk_norm {
                source.tensor(&name(part), &[config.head_size]).map(Some)
            } else {
                Ok(None)
            }
        };
        let queries = config.query_width();
        let keys = config.key_width();
        let qkv = [
            ("self_attn.q_proj", queries),
            ("self_attn.k_proj", keys),
            ("self_attn.v_proj", keys),
        ];
        let gate_up = [
            ("mlp.gate_proj", config.intermediate),
            ("mlp.up_proj", config.intermediate),
        ];
        Ok(Self {
            attention_norm: source.tensor(&name("input_layernorm.weight"), &[config.hidden])?,
            qkv: linear(&qkv, config.hidden, config.qkv_bias)?,
            query_norm: head_norm("self_attn.q_norm.weight")?,
            key_norm: head_norm("self_attn.k_norm.weight")?,
            output: linear(
                &[("self_attn.o_proj", config.hidden)],
                queries,
                config.output_bias,
            )?,
            mlp_norm: source.tensor(&name("post_attention_layernorm.weight"), &[config.hidden])?,
            gate_up: linear(&gate_up, config.hidden, config.mlp_bias)?,
            down: linear(
                &[("mlp.down_proj", config.hidden)],
                config.intermediate,
                config.mlp_bias,
            )?,
        })
    }
}

/// Returns the number of distinct parameters. `config::limits` keeps the products from overflowing.
pub(crate) fn count_parameters(config: &DecoderConfig) -> u64 {
    let hidden = config.hidden;
    let inner = config.intermediate;
    let queries = config.query_width();
    let keys = config.key_width();
    let attention = hidden * (queries + 2 * keys) + queries * hidden;
    let biases = [
        (config.qkv_bias, queries + 2 * keys),
        (config.output_bias, hidden),
        (config.mlp_bias, 2 * inner + hidden),
        (config.qk_norm, 2 * config.head_size),
    ];
    let biases: usize = biases
        .iter()
        .filter(|(present, _)| *present)
        .map(|(_, count)| count)
        .sum();
    let layer = attention + 3 * hidden * inner + biases + 2 * hidden;
    let matrices = if config.tied { 1 } else { 2 };
    to_u64(config.layers() * layer + matrices * config.vocab * hidden + hidden)
}
