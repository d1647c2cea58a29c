//! Options that accompany a strategy, and their precedence when several are set.

use serde::{Deserialize, Serialize};

use super::{ServiceSettings, Strategy};
use crate::key;
use crate::problem::{Origin, Problem};

/// Options that accompany a strategy, in a service's settings or a runtime override. An unset option falls back to the service's or
/// the node's settings.
///
/// Overrides are replicated in this layout: keep the order of the fields, and append new ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrategyOptions {
    /// Whether blocks are compressed losslessly.
    pub compress: Option<bool>,
    /// Whether blocks are quantized within the service's error bound.
    pub quantize: Option<bool>,
    /// The fewest bits per number of a quantized block: 8 or 4.
    pub bits: Option<u32>,
    /// Target ratio of stored to original bytes, in millionths.
    pub ratio_ppm: Option<u32>,
    /// Accepted relative error of the attention output for quantized blocks, in millionths; 0 is lossless. Defaults to
    /// [`crate::ERROR_PPM_DEFAULT`].
    pub error_ppm: Option<u32>,
    /// Most blocks to read ahead in a chain that is read incrementally.
    pub prefetch_blocks: Option<u32>,
}

impl StrategyOptions {
    /// Parses options from key-value pairs in the syntax of `services.<name>`. Unknown keys are skipped.
    ///
    /// # Errors
    /// The first invalid value, as a problem that names its key.
    pub fn parse<'w>(
        pairs: impl IntoIterator<Item = (&'w str, String)>,
    ) -> Result<Self, Box<Problem>> {
        let mut service = ServiceSettings::default();
        for (name, text) in pairs {
            let Some(key) = key::service_keys().iter().find(|key| key.name == name) else {
                continue;
            };
            let value = key.kind.parse(&text).map_err(|refusal| Problem {
                code: refusal.code,
                key: name.to_owned(),
                origin: Origin::Default,
                given: Some(text),
                reason: refusal.reason,
                hint: refusal.hint,
            })?;
            (key.set)(&mut service, &value);
        }
        Ok(service.options)
    }

    /// Returns whether no option is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns these options with `strategy` and `above` applied on top.
    pub(crate) fn overridden_by(mut self, strategy: Option<Strategy>, above: Self) -> Self {
        if let Some(strategy) = strategy {
            // A new strategy resets the codec choice. A ban on quantization stays, unless the strategy is `quantized`.
            self.compress = None;
            let is_banned = self.quantize == Some(false) && strategy != Strategy::Quantized;
            self.quantize = is_banned.then_some(false);
        }
        // Bits and ratio both select a codec level, so take them from the same layer: mixed, they could conflict.
        let level_source = if above.selects_level() { above } else { self };
        Self {
            compress: above.compress.or(self.compress),
            quantize: above.quantize.or(self.quantize),
            bits: level_source.bits,
            ratio_ppm: level_source.ratio_ppm,
            error_ppm: above.error_ppm.or(self.error_ppm),
            prefetch_blocks: above.prefetch_blocks.or(self.prefetch_blocks),
        }
    }

    /// Returns whether the options select a codec level, by bits or by ratio.
    pub(crate) const fn selects_level(&self) -> bool {
        self.bits.is_some() || self.ratio_ppm.is_some()
    }

    /// Returns the target ratio of stored to original bytes.
    pub(crate) fn ratio(&self) -> Option<f64> {
        self.ratio_ppm.map(share)
    }
}

/// Converts a fraction between 0 and 1 to millionths, rounded; that is finer than errors are measured.
#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "between 0 and a million"
)]
pub(crate) fn millionths(share: f64) -> u32 {
    (share * 1e6).round() as u32
}

/// Converts millionths to a fraction.
pub(crate) fn share(millionths: u32) -> f64 {
    f64::from(millionths) / 1e6
}
