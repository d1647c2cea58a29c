//! Graceful shutdown: order and timeouts.
//!
//! The node first reports not ready. A member then hands over its slots while the listeners are still open, so that every
//! request is served or forwarded. Once load balancers have had time to notice, it stops accepting connections, finishes the
//! requests in progress and seals the memory folder. Only then does it wait for its disks, and stop the actors. Without such a folder,
//! memory is written to the disk tier all the while.
//!
//! The steps after the requests end within 10 s of their deadline, which the Helm chart's grace period relies on.

use std::io::Read as _;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use ultrakv_actors::{CacheHandle, Clock, Deadline, RequestError};
use ultrakv_cluster::{ClusterHandle, SteppedAside};
use ultrakv_gateway::Gateway;

use crate::boot::Running;
use crate::exit::{self, Failure, Status};
use crate::signals::Interrupts;
use crate::telemetry;

/// The time beyond the requests' deadline for the gateway to put down its tasks, and to write its last records.
const GATEWAY_AFTER: Duration = Duration::from_secs(4);
/// The time beyond the requests' deadline for that, and for the entry log to reach its disk.
const DISKS_AFTER: Duration = Duration::from_secs(6);
/// The timeout for stopping the actors once no request is left: they only have to write their final stats.
const ACTORS_WITHIN: Duration = Duration::from_secs(3);
/// The time from then until the process must have ended. Closing a file on a disk that hangs takes for ever.
const EXIT_WITHIN: Duration = Duration::from_secs(1);
/// The time for the requests of a node that cannot go on.
const ABANDON_WITHIN: Duration = Duration::from_secs(1);

/// How often new blocks are written to disk while requests finish.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// The durations of the shutdown phases.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    /// The minimum time to keep serving while `/readyz` reports not ready.
    pub(crate) notice: Duration,
    /// The timeout for handing slots over to other members.
    pub(crate) hand_over: Duration,
    /// The timeout for finishing requests in progress and writing memory to disk.
    pub(crate) finish: Duration,
}

/// Waits until stdin closes, which means that the parent process has exited or wants this one to stop.
pub(crate) async fn stdin_closed() {
    let (closed, wait) = oneshot::channel::<()>();
    // A dedicated thread, since the read cannot be cancelled: the runtime would wait for it during shutdown.
    let reader = std::thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(move || {
            let mut ignored = [0_u8; 64];
            let mut stdin = std::io::stdin().lock();
            while stdin.read(&mut ignored).is_ok_and(|count| count > 0) {}
            drop(closed);
        });
    if reader.is_ok() {
        let _closed = wait.await;
    } else {
        std::future::pending::<()>().await;
    }
}

/// Shuts the components down in order. After a second SIGINT, it only seals the memory folder.
///
/// # Errors
/// If requests or actors had to be dropped at the deadline.
pub(crate) async fn close(
    running: Running,
    grace: Grace,
    interrupts: &mut Interrupts,
) -> Result<(), Failure> {
    let cluster = running.cluster.clone();
    tokio::select! {
        outcome = close_in_order(running, grace) => outcome,
        () = interrupts.hurried() => {
            tracing::warn!(code = "stop_hurried", "received a second SIGINT: exiting now");
            cluster.seal_memory(cluster.clock().deadline(ACTORS_WITHIN)).await;
            exit::at_the_latest(EXIT_WITHIN);
            Err(Failure::reported(Status::Failed))
        }
    }
}

/// Stops a node that cannot go on. It hands nothing over, and the others take over when it stops responding. It saves as at a clean stop.
pub(crate) async fn abandon(running: Running, grace: Grace) {
    let Running {
        gateway,
        cluster,
        node,
        clock,
    } = running;
    gateway.announce_stop();
    let saves = match node.cache().disk() {
        Some(_) => grace.finish,
        None => Duration::ZERO,
    };
    let (closing, deadlines) = watch::channel(clock.deadline(saves));
    let close = async {
        stop_serving(gateway, &cluster, ABANDON_WITHIN, saves).await;
        drop(closing);
    };
    tokio::join!(close, save_blocks(node.cache(), deadlines, &clock));
    cluster.stop_node(ACTORS_WITHIN).await;
}

/// Finishes the requests `within` this time, seals the memory folder and syncs the entry log. Returns whether all requests finished.
/// The process must end soon after that, or after the time that `saves` its blocks.
async fn stop_serving(
    gateway: Gateway,
    cluster: &ClusterHandle,
    within: Duration,
    saves: Duration,
) -> bool {
    let clock = cluster.clock();
    let disks_deadline = clock.deadline(within + DISKS_AFTER);
    let last_deadline = clock.deadline(saves.max(within + DISKS_AFTER));
    let close = gateway.shutdown(clock.deadline(within));
    let finished = timeout(within + GATEWAY_AFTER, close).await;
    cluster.shut_down(disks_deadline).await;
    exit::at_the_latest(clock.remaining(last_deadline) + ACTORS_WITHIN + EXIT_WITHIN);
    finished.unwrap_or(false)
}

async fn close_in_order(running: Running, grace: Grace) -> Result<(), Failure> {
    let Running {
        gateway,
        cluster,
        node,
        clock,
    } = running;
    let stopwatch = clock.stopwatch();
    gateway.announce_stop();
    let notice = tokio::time::sleep(grace.notice);
    let (closing, deadlines) = watch::channel(clock.deadline(grace.notice + grace.finish));
    let close = async {
        hand_over(&cluster, clock.deadline(grace.hand_over)).await;
        // Load balancers keep sending requests here until they have polled `/readyz` again.
        notice.await;
        closing.send_replace(clock.deadline(grace.finish));
        let finished = stop_serving(gateway, &cluster, grace.finish, grace.finish).await;
        drop(closing);
        finished
    };
    let (finished, ()) = tokio::join!(close, save_blocks(node.cache(), deadlines, &clock));
    let clean = cluster.stop_node(ACTORS_WITHIN).await;
    let seconds = stopwatch.elapsed().as_secs_f64();
    if finished && clean {
        tracing::info!(seconds, "stopped");
        return Ok(());
    }
    tracing::error!(
        code = "stop_timed_out",
        seconds,
        finished,
        clean,
        "stopped, but requests or actors were dropped at the deadline"
    );
    Err(Failure::reported(Status::Failed))
}

async fn hand_over(cluster: &ClusterHandle, deadline: Deadline) {
    let aside = cluster.admin().step_aside(deadline).await;
    if !aside.alone {
        let SteppedAside {
            handed_over,
            kept,
            following,
            ..
        } = aside;
        if kept == 0 {
            tracing::info!(handed_over, following, "every slot was handed over");
        } else {
            tracing::warn!(
                code = "slots_not_handed_over",
                handed_over,
                kept,
                "some slots were not handed over: other members take them over when this node's tenure expires"
            );
        }
    } else if aside.kept > 0 && cluster.admin().status().members.len() > 1 {
        let fate = if !cluster.admin().has_entry_log() || cluster.admin().is_entry_log_failing() {
            "are lost"
        } else {
            "are unavailable until it restarts"
        };
        tracing::warn!(
            code = "slots_not_handed_over",
            kept = aside.kept,
            "no other member is up to take this node's slots: entries that only it holds {fate}"
        );
    }
}

async fn save_blocks(cache: CacheHandle, deadlines: watch::Receiver<Deadline>, clock: &Clock) {
    if let Err(error) = flush(cache, deadlines, clock).await {
        tracing::warn!(
            code = "flush_incomplete", %error,
            "not every block in memory was written to disk; raise limits.shutdown_timeout, or set cache.memory_path"
        );
    }
}

/// Writes memory to the disk tier, and again as blocks arrive. The deadline moves after the hand-over, and its sender is dropped
/// when the listeners are closed. Returns the outcome of the last pass.
async fn flush(
    cache: CacheHandle,
    mut deadlines: watch::Receiver<Deadline>,
    clock: &Clock,
) -> Result<(), RequestError> {
    if cache.disk().is_none() {
        return Ok(());
    }
    let mut outcome = Err(RequestError::Deadline);
    let mut stored_before = None;
    loop {
        let is_closed = deadlines.has_changed().is_err();
        let deadline = *deadlines.borrow_and_update();
        let shards = cache.stats(deadline).await;
        let stored = shards
            .ok()
            .map(|shards| shards.iter().map(|it| it.stats.stored).sum::<u64>());
        // A pass holds the shard while it ranks all blocks.
        let is_due = is_closed || outcome.is_err() || stored != stored_before;
        if is_due && !deadline.passed(clock.now()) {
            outcome = cache.persist(deadline).await;
            stored_before = stored;
        }
        if is_closed {
            return outcome;
        }
        let _unchanged = timeout(FLUSH_INTERVAL, deadlines.changed()).await;
    }
}

/// Seals the memory folder of a node whose listeners did not open, so that a bad setting does not cost its blocks.
pub(crate) async fn abandon_start(cluster: &ClusterHandle) {
    if cluster.cache().memory_folder().is_some() {
        telemetry::detach_log();
        cluster
            .shut_down(cluster.clock().deadline(ACTORS_WITHIN))
            .await;
        cluster.stop_node(ACTORS_WITHIN).await;
    }
}
