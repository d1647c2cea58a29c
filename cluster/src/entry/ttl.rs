//! Converts between TTLs that count from a time of the caller's choice, and TTLs that count from now, as replicas take them.

use ultrakv_cache::Now;
use ultrakv_cluster_protocol::replica::{Change, Op, Request, SlotResponse};

/// The milliseconds that have passed since the time from which a caller's TTLs count.
#[derive(Clone, Copy)]
pub(super) struct Elapsed(u64);

impl Elapsed {
    pub(super) fn between(ttls_from: Option<Now>, now: Now) -> Self {
        Self(ttls_from.map_or(0, |from| now.since_ms(from)))
    }

    pub(super) fn deduct_from(self, request: &mut Request) {
        if self.0 == 0 {
            return;
        }
        let deduct =
            |ttl_ms: &mut Option<u64>| *ttl_ms = ttl_ms.map(|ms| ms.saturating_sub(self.0).max(1));
        if let Some(mut steps) = request.op.steps(&request.key) {
            for step in &mut steps {
                if let Some(Change::Put { ttl_ms, .. }) = &mut step.change {
                    deduct(ttl_ms);
                }
            }
            request.op = Op::commit(&steps);
        } else if let Op::Put { ttl_ms, .. } | Op::Touch { ttl_ms, .. } = &mut request.op {
            deduct(ttl_ms);
        }
    }

    pub(super) fn add_to(self, mut response: SlotResponse) -> SlotResponse {
        if let SlotResponse::Found(Some(found)) = &mut response {
            found.ttl_ms = found.ttl_ms.map(|ms| ms.saturating_add(self.0));
        }
        response
    }
}
