//! The statistics and metrics of the business services.
//!
//! Their counters exist from the start. Prometheus sees no increase in a series that appears, and would miss a service's first failure.

use std::collections::BTreeMap;

use futures::future::join_all;
use ultrakv_gateway_business::task::Status;
use ultrakv_gateway_business::task::document::DOCUMENT;
use ultrakv_gateway_business::task::export::EXPORT;
use ultrakv_gateway_business::workflow::WORKFLOW;
use ultrakv_gateway_inference::process::seconds;
use ultrakv_gateway_inference::service_actor::ServiceStats;
use ultrakv_gateway_inference::stats::{StatsSources, float};

use super::exposition::{Exposition, Labels};

/// Counter: tasks that ended on this node. Labels: `kind` and `status`.
pub(crate) const TASKS_ENDED: &str = "ultrakv_tasks_ended_total";
/// The kinds of the tasks that users order. Deliveries of webhooks are tasks too.
pub(crate) const TASK_KINDS: [&str; 3] = [DOCUMENT, EXPORT, WORKFLOW];

/// The statistics of each business service, by name.
pub(crate) type BusinessStats = BTreeMap<String, ServiceStats>;

/// Creates the counters of tasks.
pub(crate) fn register() {
    for kind in TASK_KINDS {
        for status in [Status::Completed, Status::Failed] {
            metrics::counter!(TASKS_ENDED, "kind" => kind, "status" => status.name()).increment(0);
        }
    }
}

/// Gathers the statistics of the business services. One whose actor does not reply is left out.
pub(crate) async fn stats(sources: &StatsSources) -> BusinessStats {
    let mut replies = Vec::new();
    for (name, service) in &sources.settings.services {
        if service.profile.is_some() {
            let stats = sources.processor.services().stats(name);
            replies.push(async move { Some((name.clone(), stats.await?)) });
        }
    }
    join_all(replies).await.into_iter().flatten().collect()
}

/// The requests to a service's routes that were neither refused nor failed.
pub(crate) const fn successes(stats: &ServiceStats) -> u64 {
    stats.asked - stats.refused - stats.failed
}

/// Writes the counters of requests and tokens; nothing on a node without business services.
pub(super) fn write(to: &mut Exposition, services: &BusinessStats) {
    let mut requests = Vec::new();
    let mut durations = Vec::new();
    let mut tokens = Vec::new();
    for (name, stats) in services {
        let service = ("service", name.as_str());
        let sample = |label, value, count| (vec![service, (label, value)], float(count));
        requests.push(sample("outcome", "succeeded", successes(stats)));
        requests.push(sample("outcome", "refused", stats.refused));
        requests.push(sample("outcome", "failed", stats.failed));
        durations.push((vec![service], seconds(stats.asked_us)));
        tokens.push(sample("kind", "reused", stats.tokens_reused));
        tokens.push(sample("kind", "computed", stats.tokens_computed));
    }
    for (name, samples) in [
        ("ultrakv_service_requests_total", requests),
        ("ultrakv_service_request_seconds_total", durations),
        ("ultrakv_service_tokens_total", tokens),
    ] {
        let samples = samples.iter().map(|(labels, value)| (&labels[..], *value));
        let samples: Vec<(Labels<'_>, f64)> = samples.collect();
        if !samples.is_empty() {
            to.counters(name, &samples);
        }
    }
}
