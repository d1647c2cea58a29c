//! Scheduled backups. The Raft leader makes one when the newest in the target is older than the interval, so the schedule needs no
//! state of its own and survives restarts and failovers.

use std::time::Duration;

use metrics::counter;
use tokio_util::sync::CancellationToken;

use super::BackupError;
use super::operation::Backups;

/// Counter: scheduled backups. Labels: `outcome` (`done` or `failed`).
const SCHEDULED: &str = "ultrakv_scheduled_backups_total";
const CHECK_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// Runs the schedule, if it is enabled, until the node stops.
pub(crate) fn start(backups: Backups, stopping: CancellationToken) {
    let settings = &backups.settings.backup;
    if !settings.enabled || settings.target.is_none() {
        return;
    }
    for outcome in ["done", "failed"] {
        counter!(SCHEDULED, "outcome" => outcome).increment(0);
    }
    tokio::spawn(async move {
        tokio::select! {
            () = stopping.cancelled() => {}
            () = run(&backups) => {}
        }
    });
}

async fn run(backups: &Backups) {
    let interval = backups.settings.backup.interval;
    loop {
        tokio::time::sleep(interval.min(CHECK_EVERY)).await;
        let mut failure = None;
        if backups.cluster.admin().is_leader() {
            failure = back_up_if_due(backups, interval).await.err();
        }
        let failure = failure.filter(|error| *error != BackupError::Running);
        backups.schedule_error.send_replace(failure.clone());
        if let Some(error) = failure {
            counter!(SCHEDULED, "outcome" => "failed").increment(1);
            tracing::error!(%error, code = error.code(), "a scheduled backup failed");
            tokio::time::sleep(interval.min(RETRY_AFTER)).await;
        }
    }
}

async fn back_up_if_due(backups: &Backups, interval: Duration) -> Result<(), BackupError> {
    let archives = backups.list().await?;
    let now = backups.cluster.clock().unix();
    // An archive that a wrong clock dated far ahead must not suspend the schedule.
    let is_fresh = archives.iter().any(|archive| {
        let distance = Duration::from_millis(now.0.abs_diff(archive.created_unix_ms));
        archive.service.is_none() && distance < interval
    });
    if !is_fresh {
        backups.create(None, backups.settings.backup.blocks).await?;
        counter!(SCHEDULED, "outcome" => "done").increment(1);
        backups.prune().await?;
    }
    Ok(())
}
