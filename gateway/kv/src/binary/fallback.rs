//! The reports of clients that use TCP because they cannot reach a Unix socket on their machine.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use serde::Deserialize;
use ultrakv_actors::clock::Now;

/// How long a report counts. A client repeats it every few seconds while it makes calls.
const CURRENT_MS: u64 = 60_000;

/// Why a client uses TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FallbackReason {
    /// The socket exists, but the client may not use it or does not trust its folder.
    Denied,
    /// No node listens at the socket's path. This also stands for the reasons of later clients.
    #[serde(other)]
    Absent,
}

/// The latest client for each reason.
#[derive(Debug, Default)]
pub struct Fallbacks(Mutex<BTreeMap<FallbackReason, (IpAddr, Now)>>);

impl Fallbacks {
    pub(super) fn record(&self, reason: FallbackReason, client: IpAddr, now: Now) {
        let label = match reason {
            FallbackReason::Denied => "denied",
            FallbackReason::Absent => "absent",
        };
        metrics::counter!("ultrakv_binary_fallbacks_total", "reason" => label).increment(1);
        self.0.lock().insert(reason, (client, now));
    }

    /// A client that has lately reported this reason.
    #[must_use]
    pub fn client(&self, reason: FallbackReason, now: Now) -> Option<IpAddr> {
        let (client, reported) = *self.0.lock().get(&reason)?;
        (now.since_ms(reported) < CURRENT_MS).then_some(client)
    }
}
