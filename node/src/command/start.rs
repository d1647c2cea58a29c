//! `ultrakv start`: runs a node until it is stopped.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use ultrakv_actors::{MemoryFolder, StopReason, buffer_limit};
use ultrakv_config::{Loaded, LogFormat};

use crate::announce::Announcement;
use crate::args::StartArguments;
use crate::boot::{self, Running};
use crate::exit::{Failure, Status};
use crate::shutdown::{self, Grace};
use crate::signals::Interrupts;
use crate::{heap, memory, numa, settings, telemetry};

/// Starts the node and serves until it is stopped.
pub(super) fn run(arguments: &StartArguments) -> Result<(), Failure> {
    let loaded = match load_and_start_log(arguments) {
        Ok(loaded) => loaded,
        Err(failure) => return Err(log_bad_settings(arguments, failure)),
    };
    let log = loaded.settings.log.clone();
    let outcome = run_node(arguments, loaded);
    let outcome = outcome.map_err(|failure| telemetry::log_failure(&log, failure));
    telemetry::flush_log();
    outcome
}

fn load_and_start_log(arguments: &StartArguments) -> Result<Loaded, Failure> {
    let loaded = settings::load(&arguments.settings)?;
    telemetry::start_log(&loaded.settings.log, &loaded.settings.node.name)?;
    Ok(loaded)
}

/// Logs why the settings were refused, if they ask for a log of JSON lines all the same.
fn log_bad_settings(arguments: &StartArguments, failure: Failure) -> Failure {
    let Some(mut settings) = settings::load_unchecked(&arguments.settings) else {
        return failure;
    };
    // The level may be what is wrong.
    "error".clone_into(&mut settings.log.level);
    if settings.log.format != LogFormat::Json
        || telemetry::start_log(&settings.log, &settings.node.name).is_err()
    {
        return failure;
    }
    telemetry::log_failure(&settings.log, failure)
}

fn run_node(arguments: &StartArguments, loaded: Loaded) -> Result<(), Failure> {
    // A shell's usual 1 024 files are fewer than `limits.connections_max`.
    raise_limit(Resource::Nofile);
    if loaded.settings.hardware.rdma {
        raise_limit(Resource::Memlock);
    }
    memory::limit_buffers(loaded.settings.cache.bytes_max);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = buffer_limit::threads_max() {
        builder.worker_threads(threads);
    }
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| Failure::caused("starting the runtime", &error))?;
    let outcome = runtime.block_on(serve(arguments, loaded));
    // A generation that was cut off by the deadline may still be computing on a blocking thread; it is not waited for.
    runtime.shutdown_background();
    outcome
}

/// Raises a limit as far as this process may.
fn raise_limit(resource: Resource) {
    let Rlimit { current, maximum } = getrlimit(resource);
    if current == maximum {
        return;
    }
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    if let Err(error) = setrlimit(resource, all) {
        tracing::warn!(code = "limit_not_raised", ?resource, ?current, %error, "cannot raise a limit");
    }
}

async fn serve(arguments: &StartArguments, loaded: Loaded) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let metrics = telemetry::start_metrics()?;
    let grace = Grace {
        notice: loaded.settings.limits.shutdown_delay,
        hand_over: loaded.settings.limits.drain_timeout,
        finish: loaded.settings.limits.shutdown_timeout,
    };
    let is_numa_aware = loaded.settings.hardware.numa;
    let sealed_folder = loaded
        .settings
        .lifecycle
        .memory_path
        .clone()
        .filter(|it| MemoryFolder::is_sealed(it));
    let mut boot = Box::pin(boot::boot(loaded, metrics));
    let running = tokio::select! {
        running = &mut boot => running?,
        name = interrupts.next() => {
            telemetry::detach_log();
            // Once the restore has begun, only an orderly stop keeps the blocks.
            if sealed_folder.is_some_and(|it| !MemoryFolder::is_sealed(&it))
                && let Ok(running) = tokio::time::timeout(grace.finish, boot).await
            {
                return shutdown::close(running?, grace, &mut interrupts).await;
            }
            tracing::info!(signal = name, "stopped before the node was ready");
            return Ok(());
        }
    };
    if is_numa_aware {
        numa::bind(&running);
    }
    let trigger = wait_for_stop(arguments, &running, &mut interrupts).await;
    telemetry::detach_log();
    let trigger = match trigger {
        Ok(trigger) => trigger,
        Err(failure) => {
            shutdown::abandon(running, grace).await;
            return Err(failure);
        }
    };
    tracing::info!(
        asked = trigger,
        notice_seconds = grace.notice.as_secs_f64(),
        hand_over_seconds = grace.hand_over.as_secs_f64(),
        finish_seconds = grace.finish.as_secs_f64(),
        "stopping"
    );
    shutdown::close(running, grace, &mut interrupts).await
}

/// Announces the node, and returns what asks it to stop.
///
/// # Errors
/// As soon as the node cannot go on.
async fn wait_for_stop(
    arguments: &StartArguments,
    running: &Running,
    interrupts: &mut Interrupts,
) -> Result<&'static str, Failure> {
    announce(arguments, running)?;
    let stdin = async {
        if arguments.stop_with_stdin {
            shutdown::stdin_closed().await;
        } else {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        name = interrupts.next() => Ok(name),
        () = stdin => Ok("stdin closed"),
        never = heap::purge() => match never {},
        reason = running.node.stopped() => Err(actors_stopped(reason)),
        error = running.cluster.refused() => {
            let failure = Failure::caused("joining the cluster", &error);
            Err(failure.code(error.code()))
        }
        error = running.cluster.failed() => {
            let failure = Failure::caused("running as a cluster member", &error);
            Err(failure.code(error.code()))
        }
    }
}

/// Returns the failure for a node whose actors have stopped.
fn actors_stopped(reason: StopReason) -> Failure {
    let why = match reason {
        StopReason::Asked => "an internal stop was requested".to_owned(),
        StopReason::Failed(why) => why,
    };
    Failure::new(Status::Failed, format!("the node's actors stopped: {why}")).code("actors_stopped")
}

/// Logs the listener addresses, and writes them to the announce file if one was requested.
fn announce(arguments: &StartArguments, running: &Running) -> Result<(), Failure> {
    let Running {
        gateway, cluster, ..
    } = running;
    let pid = std::process::id();
    let node_id = cluster.node_id();
    let cluster_addresses = cluster.peers().transport_addresses();
    tracing::info!(http = %gateway.http(), admin = %gateway.admin(), pid, %node_id, "ready");
    let failover = cluster.admin().status().failover;
    if !failover.promised {
        tracing::info!(why = failover.detail, "failover is not guaranteed");
    }
    let Some(path) = &arguments.announce else {
        return Ok(());
    };
    let announcement = Announcement {
        http: gateway.http(),
        admin: gateway.admin(),
        resp: gateway.resp(),
        pid,
        node_id: Some(node_id),
        // Without certificates there are no cluster listeners.
        cluster: cluster_addresses.map(|(control, _)| control),
        bulk: cluster_addresses.map(|(_, bulk)| bulk),
        services: gateway.services(),
    };
    announcement.write(path).map_err(|error| {
        Failure::caused(
            &format!("writing the announce file {}", path.display()),
            &error,
        )
    })
}
