//! A step counter, so that tests can check linear time without timing, which a busy machine would distort.

use ultrakv_base::to_u64;

/// A count of elementary steps: one per code point and pass, per table probe, and per signature hash.
///
/// # Units Steps. Equal inputs take equal steps on every machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    steps: u64,
}

impl Work {
    /// Adds `steps` to the count of elementary steps.
    pub(crate) fn add(&mut self, steps: usize) {
        self.steps = self.steps.saturating_add(to_u64(steps));
    }

    /// The elementary steps of text analysis counted so far.
    #[must_use]
    pub const fn steps(self) -> u64 {
        self.steps
    }
}

/// Converts a count to `f64`. Counts are at most [`super::TEXT_CHARACTERS_MAX`], so the conversion is exact.
pub(crate) fn real(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// `part / whole`, or 0 if `whole` is 0.
pub(crate) fn share(part: usize, whole: usize) -> f64 {
    if whole == 0 {
        0.0
    } else {
        real(part) / real(whole)
    }
}
