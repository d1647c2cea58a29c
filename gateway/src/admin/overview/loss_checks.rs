//! The checks for a cache that was lost, or will be at the next restart.

use ultrakv_actors::UnixMs;
use ultrakv_actors::{LossReason, LostCache};

use crate::overview::Finding;
use crate::state::AppState;

/// How long a loss is a problem, as in the alert `CacheLost`. It is a notice after that, since the cache has refilled.
const PROBLEM_MS: u64 = 3_600_000;

pub(super) fn findings(state: &AppState) -> Vec<Finding> {
    let cache = state.cluster.cache();
    let now = state.clock.unix();
    let mut found = Vec::from_iter(cache.lost_caches().iter().map(|loss| of_loss(loss, now)));
    if let Some(folder) = cache.memory_folder().filter(|it| it.is_deleted()) {
        let detail = format!(
            "the files of the memory folder {} were deleted, so the next start will be empty",
            folder.path().display()
        );
        let advice = "find what deletes them, such as systemd's RemoveIPC for /dev/shm, and give cache.memory_path a mount of its own";
        found.push(Finding::problem(
            "memory",
            "memory_folder_deleted",
            detail,
            advice,
        ));
    }
    if let Some(path) = state.settings.main_folder()
        && state.cluster.admin().has_entry_log()
        && matches!(path.try_exists(), Ok(false))
    {
        let detail = format!(
            "the folder {} was deleted, so the next start will be empty",
            path.display()
        );
        let advice = "find what deleted or unmounted persistence.path, and restart the node";
        found.push(Finding::problem(
            "disk",
            "disk_folder_deleted",
            detail,
            advice,
        ));
    }
    found
}

fn of_loss(loss: &LostCache, now: UnixMs) -> Finding {
    let advice = match loss.reason {
        LossReason::Missing => {
            "expected after a reboot or with a new disk; otherwise find what deletes the files"
        }
        LossReason::UncleanStop => "read the last run's log, and allow a stop 45 s before SIGKILL",
        LossReason::Damaged(_) => "check the device, and find what else writes to the folder",
        LossReason::Incompatible(_) => "pause the rollout if other nodes are to keep their blocks",
        LossReason::NotLastRun | LossReason::Discarded(_) => {
            "keep node.data, cache.memory_path and persistence.path together in every run"
        }
        LossReason::UnknownLog => {
            "bring stopped members back within 7 days, and check cluster.join"
        }
        LossReason::LogOverflow { .. } => {
            "erase users or clear the service, instead of deleting many single blocks"
        }
    };
    let check = loss.store.label();
    if now.0.saturating_sub(loss.at.0) < PROBLEM_MS {
        Finding::problem(check, "cache_lost", loss.describe(), advice)
    } else {
        Finding::notice(check, "cache_lost", loss.describe(), advice)
    }
}
