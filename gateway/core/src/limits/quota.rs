//! Token and byte quotas of a caller. This module counts request and response bytes; tokens are charged where they are computed.
//!
//! Usage is known only afterwards, so it is charged afterwards. A caller with an exhausted quota is refused until the overdraft
//! has been refilled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio::runtime::Handle;
use ultrakv_base::to_u64;
use ultrakv_cluster::ClientKey;
use ultrakv_config::Rate;

use super::observed;
use super::rate::{Counting, client};
use crate::auth::{Caller, Measure};
use crate::problem::Problem;

/// Bytes in the unit that quotas are counted in.
const KIB: u64 = 1_024;

/// A token bucket's key and rate.
pub type Bucket = (ClientKey, Rate);

/// The buckets of a caller's own quotas of one measure. They are the same for every use of its credential.
pub fn buckets(caller: &Caller, measure: Measure) -> Vec<Bucket> {
    let quotas = caller.scopes.quotas().iter();
    let quotas = quotas.filter(|quota| quota.measure == measure);
    let bucket = quotas.map(|quota| {
        let key = client("own", &quota.to_string(), caller.identity.as_str());
        (key, quota.rate)
    });
    bucket.collect()
}

/// Runs a request and charges the bytes of request and response to the caller's quotas. Refuses a caller whose quota is used up.
pub(crate) async fn meter_bytes(
    counting: &Arc<dyn Counting>,
    request: Request,
    next: Next,
) -> Response {
    let meter = match request.extensions().get::<Caller>() {
        Some(caller) => ByteMeter::open(counting, caller).await,
        None => Ok(None),
    };
    let meter = match meter {
        Ok(Some(meter)) => Arc::new(meter),
        Ok(None) => return next.run(request).await,
        Err(problem) => {
            super::discard(request.into_body());
            return problem.into_response();
        }
    };
    let metered =
        |body, meter: Arc<ByteMeter>| observed(body, move |bytes, _| meter.add(to_u64(bytes)));
    let request = request.map(|body| metered(body, Arc::clone(&meter)));
    next.run(request).await.map(|body| metered(body, meter))
}

/// The 429 problem, with the time until the quota has refilled enough.
fn used_up(wait: Duration) -> Problem {
    let seconds = wait.as_millis().div_ceil(1_000);
    let detail = "this credential's quota of request and response bytes is used up";
    Problem::new(StatusCode::TOO_MANY_REQUESTS, "quota_used_up", detail)
        .hint("retry after the time in Retry-After, or ask the operator for a larger quota")
        .retry_after(u32::try_from(seconds).unwrap_or(u32::MAX).max(1))
}

/// The bytes of one request and its response so far. They are charged when both are dropped.
pub(crate) struct ByteMeter {
    counting: Arc<dyn Counting>,
    buckets: Vec<Bucket>,
    bytes: AtomicU64,
}

impl ByteMeter {
    /// Starts counting for a caller that has byte quotas; 429 if one of them is used up.
    pub(crate) async fn open(
        counting: &Arc<dyn Counting>,
        caller: &Caller,
    ) -> Result<Option<Self>, Problem> {
        let buckets = buckets(caller, Measure::Kibibytes);
        for (client, rate) in &buckets {
            let allowance = counting.charge(client, *rate, 0).await;
            if !allowance.is_granted {
                return Err(used_up(Duration::from_millis(allowance.wait_ms)));
            }
        }
        Ok((!buckets.is_empty()).then(|| Self {
            counting: Arc::clone(counting),
            buckets,
            bytes: AtomicU64::new(0),
        }))
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for ByteMeter {
    fn drop(&mut self) {
        let used = self.bytes.load(Ordering::Relaxed).div_ceil(KIB);
        let used = u32::try_from(used).unwrap_or(u32::MAX);
        // Nothing is charged once the runtime has shut down.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        if used == 0 {
            return;
        }
        let counting = Arc::clone(&self.counting);
        let buckets = std::mem::take(&mut self.buckets);
        runtime.spawn(async move {
            for (client, rate) in buckets {
                counting.charge(&client, rate, used).await;
            }
        });
    }
}
