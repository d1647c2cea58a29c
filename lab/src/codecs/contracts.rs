//! Validates quality contracts. Each block's codec is chosen from seeded probes of that block alone, and the error is then
//! measured over the whole sequence with held-out queries.
#![expect(clippy::as_conversions, reason = "counts of blocks become seeds")]

use std::collections::BTreeMap;

use serde::Serialize;
use ultrakv_cache::codec::{Chooser, Contract, Decoder};

use super::attention::AttentionResult;
use super::blocks::{Blocks, ReadBack, Stored};
use super::profile::Sample;
use super::quality::{compare, pooled};

/// The result of encoding one sample under one contract, a limit on the attention error.
#[derive(Clone, Debug, Serialize)]
pub struct ContractResult {
    /// The contract's limit on the error of the attention output.
    pub accepted: f32,
    /// Number of blocks per codec.
    pub rungs: BTreeMap<&'static str, usize>,
    /// The compression ratio: original bytes over stored bytes.
    pub ratio: f64,
    /// The attention error that the encoder's test queries measured: root mean square over blocks.
    pub probed: f64,
    /// The attention error that the encoder promised for the worst block.
    pub promised: f64,
    /// The error of the worst layer, measured with held-out queries over the whole sequence.
    pub held_out: f64,
    /// The worst block's bound on the attention error, for any query with the norm of the encoder's test queries.
    pub bound: f64,
    /// Whether the held-out error is within the contract's limit.
    pub kept: bool,
}

/// Chooses each block's codec under `contract` and measures the error with the sample's own queries. Also returns the decoded blocks.
///
/// # Panics
/// Never on blocks that [`Blocks::cut`] made.
pub fn measure(
    sample: &Sample,
    blocks: &Blocks,
    exact: &[Vec<AttentionResult>],
    contract: &Contract,
    seed: u64,
) -> (ContractResult, ReadBack) {
    let mut chooser = Chooser::default();
    let mut decoder = Decoder::default();
    let mut result = ContractResult {
        accepted: contract.output_error_max,
        rungs: BTreeMap::new(),
        ratio: 0.0,
        probed: 0.0,
        promised: 0.0,
        held_out: 0.0,
        bound: 0.0,
        kept: false,
    };
    let mut back = ReadBack::default();
    let mut squares = 0.0;
    let mut count = 0.0;
    for (at, block) in blocks.raw().enumerate() {
        let mut payload = Vec::new();
        let choice = chooser.choose(&block, contract, seed ^ at as u64, &mut payload);
        #[expect(
            clippy::expect_used,
            reason = "the lab's blocks have the bytes that their layout asks for"
        )]
        let (encoded, evidence) = choice.expect("a whole block");
        *result.rungs.entry(encoded.codec.name()).or_default() += 1;
        squares += f64::from(evidence.probed).powi(2);
        count += 1.0;
        result.promised = result.promised.max(f64::from(evidence.promised));
        result.bound = result.bound.max(f64::from(evidence.bound));
        back.take(
            &mut decoder,
            &Stored { encoded, payload },
            block.plain.len(),
        );
    }
    let (keys, values) = blocks.arrays(&back.plain);
    result.ratio = blocks.ratio(&back);
    result.probed = f64::sqrt(squares / count);
    result.held_out = compare(sample, exact, &keys, &values)
        .chunks(usize::from(blocks.layout.kv_heads).max(1))
        .map(|layer| pooled(layer).distance().output)
        .fold(0.0, f64::max);
    result.kept = result.held_out <= f64::from(result.accepted);
    (result, back)
}
