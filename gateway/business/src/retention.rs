//! Applies `cache.work_retention` to stored work that has no retention, counted from when it is found.
//!
//! That includes the work that releases up to 0.3.0 stored on their defaults. Its entries expire after a week until they pass here.
//!
//! # Format, version 1
//! A service with work has the record `retention-1` in its task store. It holds the retention that was last applied, as a JSON number
//! of seconds, or null.

use std::sync::Arc;
use std::time::Duration;

use ultrakv_config::{Profile, Settings};
use ultrakv_gateway_core::problem::Problem;

use crate::service::store::ServiceStore;
use crate::task::{Decision, RecordRef, Tasks};

const MARK: &str = "retention-1";
/// The timeout of listing a service's work, and of changing one piece of it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after the first incomplete pass. It doubles up to `PAUSE_MAX`, which is also the pause after a complete one.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_hours(1);

/// Gives every service's work the retention, and checks that again and again: a restored backup may bring work that lacks it.
pub async fn apply(tasks: Tasks, settings: Arc<Settings>) {
    let retention = settings.lifecycle.work_retention;
    let services = settings.services.values();
    let profiles = Vec::from_iter(services.filter_map(|it| it.profile.as_deref()));
    let mut retry_pause = PAUSE_MIN;
    loop {
        let mut pause = PAUSE_MAX;
        for profile in &profiles {
            let is_complete = apply_to(&tasks, profile, retention).await;
            if let Err(problem) = &is_complete {
                tracing::debug!(
                    service = profile.name,
                    ?problem,
                    "could not apply the retention"
                );
            }
            if !is_complete.unwrap_or(false) {
                pause = retry_pause;
            }
        }
        tokio::time::sleep(pause).await;
        retry_pause = PAUSE_MAX.min(2 * retry_pause);
    }
}

/// Returns whether the service is complete. It is not while a member of another release may store work that expires.
async fn apply_to(
    tasks: &Tasks,
    profile: &Profile,
    retention: Option<Duration>,
) -> Result<bool, Problem> {
    let records = tasks.records();
    let cluster = records.cluster();
    let deadline = || cluster.clock().deadline(STEP_TIMEOUT);
    let service = profile.name.as_str();
    let mark = RecordRef::of(service, MARK);
    let seconds = retention.map(|it| it.as_secs());
    if records.read(mark, deadline()).await? == Some(seconds) {
        return Ok(true);
    }
    let members = cluster.admin().status().members;
    let is_uniform = members.array_windows().all(|[a, b]| a.version == b.version);

    let ids = tasks.ids(service, deadline()).await?;
    for id in &ids {
        tasks.retain(service, *id, deadline()).await?;
    }
    let store = || ServiceStore::of(cluster, service, deadline());
    let names = store()?.kept_names(profile, |it| it.ttl.is_none()).await?;
    for name in &names {
        store()?.retain(name, retention).await?;
    }

    // A mark alone would make a service look as if it had work.
    let has_work = !ids.is_empty() || !names.is_empty();
    if is_uniform && has_work {
        let write = |_| Decision::Write(seconds, ());
        records.change(mark, deadline(), write).await?;
    }
    Ok(is_uniform)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_of_version_1_stays_the_same() {
        let golden = include_str!("task/golden/retention-mark-v1.txt");
        let (name, value) = golden.split_once(' ').unwrap();
        assert_eq!(name, MARK);
        assert_eq!(serde_json::from_str(value).ok(), Some(Some(7_776_000_u64)));
    }
}
