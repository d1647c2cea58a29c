//! Quality contracts: a service states the attention output error that it accepts, and each block gets the smallest codec that is
//! measured to meet it.
//!
//! Each candidate codec is tested on the block itself, which is encoded, decoded and queried with seeded probes. The codec passes
//! if the worst-case error for *any* query of the probes' norm is acceptable, or else if the error that the probes measure, plus
//! a margin, is. Both errors are recorded as evidence.
//!
//! # Source
//! `‖o' − o‖ ≤ (e^2d − 1) max‖v‖ + max‖dv‖` for logits that change by at most `d`: from the softmax's definition.

use super::element::{Bf16, Element, F16, F32};
use super::frame::Frame;
use super::isa::Isa;
use super::probe::{Probes, head_of};
use super::shape::Shape;
use super::{Codec, Decoder, EncodeError, Encoded, Encoder, RawBlock};
use crate::layout::Dtype;
use crate::policy::rng::SplitMix64;

/// Safety factor for the part of the error that keys cause. Probes only see attention weights shift within the block, while queries
/// over a whole sequence also see them shift between blocks. The codec lab measures a factor of up to 1.9 for keys, and 1 for
/// values.
pub(crate) const KEY_MARGIN: f32 = 2.0;

/// The number of probe queries per attention head. Errors are summed over all heads of a layer, so a few per head are enough.
const PROBES: usize = 8;

/// The quality contract: how much attention error a service accepts from lossy codecs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Contract {
    /// Largest relative error of a layer's attention output, `sqrt(Σ‖o' − o‖² / Σ‖o‖²)` over its heads: 0.01 for one percent. 0
    /// means lossless.
    pub output_error_max: f32,
    /// Standard deviation of one query's logits over a block's tokens: the sharpness of the service's attention. The effect of key
    /// errors is proportional to it.
    pub logit_deviation: f32,
    /// Whether [`Codec::Archive`] is allowed. Its error is reported, but large.
    pub archive: bool,
    /// The coarsest codec allowed, however much error is accepted. With a target size, it prevents more loss than that size needs.
    pub coarsest: Codec,
}

impl Contract {
    /// A contract with this error limit, typical attention sharpness and no archive codec.
    pub const fn accepting(output_error_max: f32) -> Self {
        Self {
            output_error_max,
            logit_deviation: 3.0,
            archive: false,
            coarsest: Codec::Archive,
        }
    }

    /// The lossy codecs to try, smallest output first. Exact codecs are the fallback.
    fn candidates(&self) -> impl Iterator<Item = Codec> + use<> {
        let accepts = self.output_error_max > 0.0;
        let archive = self.archive;
        let coarsest = self.coarsest.code();
        let smallest_first = [
            Codec::Archive,
            Codec::Entropy,
            Codec::Int4,
            Codec::Fp8,
            Codec::Int8,
        ];
        smallest_first.into_iter().filter(move |codec| {
            accepts && codec.code() <= coarsest && (archive || *codec != Codec::Archive)
        })
    }
}

/// The measurements that justify a choice of codec.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Evidence {
    /// Relative error of the worst layer's output under the probe queries; 0 for exact codecs.
    pub probed: f32,
    /// The probed error with [`KEY_MARGIN`] applied: the limit promised for queries over a whole sequence.
    pub promised: f32,
    /// Worst-case error for any query with the probe queries' norm, relative to their mean output, in the worst head.
    pub bound: f32,
    /// Number of codecs that were tried and rejected before the chosen one.
    pub refused: u8,
}

impl Evidence {
    const EXACT: Self = Self {
        probed: 0.0,
        promised: 0.0,
        bound: 0.0,
        refused: 0,
    };

    fn meets(&self, contract: &Contract) -> bool {
        self.bound <= contract.output_error_max || self.promised <= contract.output_error_max
    }
}

/// Chooses a codec for each block. Reuses its buffers between blocks.
#[derive(Default)]
pub struct Chooser {
    encoder: Encoder,
    decoder: Decoder,
    coded: Vec<u8>,
}

impl Chooser {
    /// Creates a codec chooser that uses the instruction set `isa`.
    pub fn new(isa: Isa) -> Self {
        Self {
            encoder: Encoder::new(isa),
            decoder: Decoder::new(isa),
            coded: Vec::new(),
        }
    }

    /// Replaces the contents of `out` with the smallest encoding of `block` that meets the contract, and returns the evidence.
    /// Opaque blocks and blocks that are already lossy are not evaluated, and are stored without further loss.
    ///
    /// # Errors
    /// [`EncodeError`] if the data does not match the layout.
    pub fn choose(
        &mut self,
        block: &RawBlock<'_>,
        contract: &Contract,
        seed: u64,
        out: &mut Vec<u8>,
    ) -> Result<(Encoded, Evidence), EncodeError> {
        if block.generation > 0 {
            return Ok((
                self.encoder.encode(Codec::Raw, block, out)?,
                Evidence::EXACT,
            ));
        }
        let mut refused = 0;
        if let Some(shape) = Shape::of(&block.layout, block.tokens, block.exact_tokens)
            && shape.suits_lossy()
        {
            let mut evaluator = None;
            for codec in contract.candidates() {
                let encoded = self.encoder.encode(codec, block, out)?;
                if encoded.codec != codec {
                    // No tile suits this lossy codec, so none suits another.
                    return Ok((
                        encoded,
                        Evidence {
                            refused,
                            ..Evidence::EXACT
                        },
                    ));
                }
                let evaluator =
                    evaluator.get_or_insert_with(|| Evaluator::new(block, &shape, contract, seed));
                let evidence = self
                    .decoded(out, block.plain.len())
                    .map(|coded| evaluator.evaluate(coded));
                match evidence {
                    Some(evidence) if evidence.meets(contract) => {
                        return Ok((
                            encoded,
                            Evidence {
                                refused,
                                ..evidence
                            },
                        ));
                    }
                    _ => refused += 1,
                }
            }
        }
        let encoded = self.encoder.encode(Codec::Planes, block, out)?;
        Ok((
            encoded,
            Evidence {
                refused,
                ..Evidence::EXACT
            },
        ))
    }

    /// Decodes a payload that was just encoded. Returns `None` if that fails.
    fn decoded(&mut self, payload: &[u8], bytes: usize) -> Option<&[u8]> {
        let frame = Frame::parse(payload).ok()?;
        self.coded.resize(bytes, 0);
        self.decoder.decode(&frame, payload, &mut self.coded).ok()?;
        Some(&self.coded)
    }
}

/// A block's probe queries, with their exact attention outputs.
struct Evaluator<'a> {
    block: &'a RawBlock<'a>,
    shape: &'a Shape,
    /// The probe queries of each attention head, layer by layer.
    probes: Vec<Probes>,
}

impl<'a> Evaluator<'a> {
    fn new(block: &'a RawBlock<'a>, shape: &'a Shape, contract: &Contract, seed: u64) -> Self {
        let mut seeded = SplitMix64::new(seed);
        let mut probes = Vec::with_capacity(shape.layers * shape.first.heads);
        for layer in block.plain.chunks_exact(shape.layer_bytes) {
            let numbers = numbers(block.layout.dtype, layer);
            for head in 0..shape.first.heads {
                let head = head_of(&numbers, &shape.first, head);
                probes.push(Probes::of(
                    &head,
                    PROBES,
                    contract.logit_deviation,
                    &mut seeded,
                ));
            }
        }
        Self {
            block,
            shape,
            probes,
        }
    }

    fn evaluate(&self, coded: &[u8]) -> Evidence {
        let dtype = self.block.layout.dtype;
        let tensor = self.shape.first;
        let mut worst = Evidence::EXACT;
        let layers = self.block.plain.chunks_exact(self.shape.layer_bytes);
        let pairs = layers.zip(coded.chunks_exact(self.shape.layer_bytes));
        for ((exact, coded), probes) in pairs.zip(self.probes.chunks_exact(tensor.heads)) {
            if exact == coded {
                continue;
            }
            let exact = numbers(dtype, exact);
            let coded = numbers(dtype, coded);
            let mut error = 0.0;
            let mut with_margin = 0.0;
            let mut norm = 0.0;
            for (head, probes) in probes.iter().enumerate() {
                let exact = head_of(&exact, &tensor, head);
                let coded = head_of(&coded, &tensor, head);
                if are_same(exact.keys, coded.keys) && are_same(exact.values, coded.values) {
                    // The head is unchanged. One that is stored exactly because it has NaN adds no norm.
                    norm += Some(probes.norm())
                        .filter(|norm| norm.is_finite())
                        .unwrap_or(0.0);
                    continue;
                }
                let change = probes.change(&exact, &coded);
                error += change.error;
                with_margin += change.value_error + KEY_MARGIN * KEY_MARGIN * change.key_error;
                norm += change.norm;
                worst.bound = worst.bound.max(change.bound);
            }
            worst.probed = worst.probed.max(relative(error, norm));
            worst.promised = worst.promised.max(relative(with_margin, norm));
        }
        worst
    }
}

/// Returns `sqrt(error / norm)`. NaN becomes infinity, which rejects the codec.
fn relative(error: f32, norm: f32) -> f32 {
    let share = (error / norm).sqrt();
    if share.is_nan() { f32::INFINITY } else { share }
}

/// Compares bitwise, so NaN equals itself.
fn are_same(a: &[f32], b: &[f32]) -> bool {
    a.iter().zip(b).all(|(a, b)| a.to_bits() == b.to_bits())
}

/// Converts elements of `dtype` to `f32`.
fn numbers(dtype: Dtype, bytes: &[u8]) -> Vec<f32> {
    fn all<E: Element>(bytes: &[u8]) -> Vec<f32> {
        E::split(bytes)
            .iter()
            .map(|number| E::load(*number))
            .collect()
    }
    match dtype {
        Dtype::Bf16 => all::<Bf16>(bytes),
        Dtype::F16 => all::<F16>(bytes),
        Dtype::F32 => all::<F32>(bytes),
    }
}
