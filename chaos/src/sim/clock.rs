//! A simulated machine's clock: it starts at an arbitrary value, drifts, and keeps running while processes are paused.
//!
//! Two clocks' rates differ by at most 10 %, which is the drift that tenures tolerate.

use ultrakv_cache::Now;

use crate::network::Us;
use crate::rng::Rng;

/// The lowest rate of a simulated clock, in millionths of true time. It is at least nine tenths of the highest.
const RATE_PPM_MIN: u64 = 950_000;
const RATE_PPM_MAX: u64 = 1_050_000;
const PPM: u128 = 1_000_000;

/// One machine's CLOCK_BOOTTIME.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    offset_us: u64,
    rate_ppm: u64,
}

impl Clock {
    /// Creates a clock with a random offset and rate.
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let extreme = rng.bernoulli_ppm(400_000);
        let fast = rng.bernoulli_ppm(500_000);
        let any = rng.between(RATE_PPM_MIN, RATE_PPM_MAX);
        Self {
            offset_us: rng.below(1 << 40),
            rate_ppm: match (extreme, fast) {
                (true, true) => RATE_PPM_MAX,
                (true, false) => RATE_PPM_MIN,
                (false, _) => any,
            },
        }
    }

    /// Returns the clock after a reboot: the same rate, with a new offset.
    pub(super) fn reboot(self, rng: &mut Rng) -> Self {
        Self {
            offset_us: rng.below(1 << 40),
            ..self
        }
    }

    pub(super) const fn rate_ppm(self) -> u64 {
        self.rate_ppm
    }

    /// The clock's reading at a simulated time.
    pub(super) fn us(self, at: Us) -> u64 {
        let run = u128::from(at.0) * u128::from(self.rate_ppm) / PPM;
        self.offset_us
            .saturating_add(u64::try_from(run).unwrap_or(u64::MAX))
    }
}

/// Converts a clock reading to the milliseconds that replicas use.
pub(super) const fn now_ms(us: u64) -> Now {
    Now(us / 1_000)
}
