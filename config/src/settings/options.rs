//! Options that accompany a strategy, and their precedence when several are set.

use serde::{Deserialize, Serialize};

use super::{ServiceSettings, Strategy};
use crate::key;
use crate::problem::{Origin, Problem};

/// What a service's settings or an operator's order say beside a strategy; what is absent is left to the node's or the service's settings.
///
/// Orders are replicated in this shape: fields keep their places, and new ones come last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrategyOptions {
    /// Whether blocks are made smaller without loss.
    pub compress: Option<bool>,
    /// Whether blocks may lose what the service accepts.
    pub quantize: Option<bool>,
    /// Bits of a number, 8 or 4, below which no block goes.
    pub bits: Option<u32>,
    /// Stored bytes over original bytes that are wanted, in millionths.
    pub ratio_ppm: Option<u32>,
    /// The relative error of the attention output that is accepted where blocks are quantized, in millionths; 0 for none at all,
    /// [`crate::ERROR_PPM_DEFAULT`] where nobody says.
    pub error_ppm: Option<u32>,
    /// Blocks read ahead of a chain that is read piece by piece, at most.
    pub prefetch_blocks: Option<u32>,
}

impl StrategyOptions {
    /// Reads the options among words and values as they would stand under `services.<name>`.
    ///
    /// # Errors
    /// The first value that its word does not take; the word is the problem's key.
    pub fn parse<'w>(
        said: impl IntoIterator<Item = (&'w str, String)>,
    ) -> Result<Self, Box<Problem>> {
        let mut service = ServiceSettings::default();
        for (word, text) in said {
            let Some(key) = key::service_keys().iter().find(|key| key.word == word) else {
                continue;
            };
            let value = key.kind.parse(&text).map_err(|refusal| Problem {
                code: refusal.code,
                key: word.to_owned(),
                origin: Origin::Default,
                given: Some(text),
                reason: refusal.reason,
                hint: refusal.hint,
            })?;
            (key.set)(&mut service, &value);
        }
        Ok(service.options)
    }

    /// Whether nothing is said.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// What holds when a strategy and options are said on top of these.
    pub(crate) fn under(mut self, strategy: Option<Strategy>, above: Self) -> Self {
        if let Some(strategy) = strategy {
            // A strategy says anew which codec there is. A ban on loss stays, unless the strategy is nothing else.
            self.compress = None;
            let is_banned = self.quantize == Some(false) && strategy != Strategy::Quantized;
            self.quantize = is_banned.then_some(false);
        }
        // Two ways to name one rung: halves of two wishes would contradict each other.
        let rung = if above.names_rung() { above } else { self };
        Self {
            compress: above.compress.or(self.compress),
            quantize: above.quantize.or(self.quantize),
            bits: rung.bits,
            ratio_ppm: rung.ratio_ppm,
            error_ppm: above.error_ppm.or(self.error_ppm),
            prefetch_blocks: above.prefetch_blocks.or(self.prefetch_blocks),
        }
    }

    /// Whether it says how small blocks are to become.
    pub(crate) const fn names_rung(&self) -> bool {
        self.bits.is_some() || self.ratio_ppm.is_some()
    }

    /// Stored bytes over original bytes that are wanted.
    pub(crate) fn ratio(&self) -> Option<f64> {
        self.ratio_ppm.map(share)
    }
}

/// A share between 0 and 1 in millionths, rounded: finer than anybody measures an error.
#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "between 0 and a million"
)]
pub(crate) fn millionths(share: f64) -> u32 {
    (share * 1e6).round() as u32
}

/// The share that so many millionths are.
pub(crate) fn share(millionths: u32) -> f64 {
    f64::from(millionths) / 1e6
}
