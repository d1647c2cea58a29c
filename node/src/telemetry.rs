//! Sets up logging to stderr and the metrics recorder behind `/metrics`.

mod context;
mod ecs;
mod output;
mod span_fields;

use std::io::{self, IsTerminal as _};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::{self, Layer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use ultrakv_config::{LogFormat, LogSettings};

use self::context::WithContext;
use self::output::Output;
pub(crate) use self::output::{detach_log, flush_log};
use self::span_fields::SpanFields;
use crate::exit::{Failure, Status};

/// Bounds of histograms in seconds: a response hit takes a tenth of a millisecond, a long generation minutes. The
/// documented bounds (0.01 to 10 s) are all among them.
const SECONDS: [f64; 17] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 60.0,
];
/// Bounds of histograms in tokens.
const TOKENS: [f64; 10] = [
    1.0, 4.0, 16.0, 64.0, 256.0, 1_024.0, 4_096.0, 16_384.0, 65_536.0, 262_144.0,
];
/// Bounds of histograms in bytes.
const BYTES: [f64; 8] = [
    1_024.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
    67_108_864.0,
];

/// Filter directives that quiet the libraries. `openraft` logs every lost vote as an error; our own code logs what an operator
/// needs to know about Raft.
const QUIET: &str = "ractor=warn,ractor_cluster=warn,hyper=warn,hyper_util=warn,h2=warn,tk_encode=warn,\
                     openraft=off,quinn=warn,sled=warn,rustls=warn";

/// The log target of the failure that ends a node. `deploy/logs/searches.json` names it.
const EXIT_TARGET: &str = "ultrakv::exit";

/// Starts logging. Panics are logged too, since a line that is not JSON would break log parsers.
///
/// # Errors
/// If `log.level` has invalid directives.
pub(crate) fn start_log(settings: &LogSettings, node_name: &str) -> Result<(), Failure> {
    let level = settings.level.as_str();
    // Directives that name a target are the operator's own choice; a bare level is not meant for libraries.
    let directives = if level.contains([',', '=']) {
        level.to_owned()
    } else {
        format!("{level},{QUIET}")
    };
    let filter = EnvFilter::try_new(&directives).map_err(|error| {
        Failure::new(Status::Usage, format!("log.level: {level}: {error}"))
            .code("config.wrong_type")
            .hint("use a level (error, warn, info, debug, trace), or directives such as `info,ultrakv_gateway=debug`")
    })?;
    let base = tracing_subscriber::registry().with(filter);
    let layer = Layer::new().with_writer(|| Output);
    let started: Result<(), TryInitError> = if is_json(settings) && settings.ecs {
        let layer = layer.fmt_fields(SpanFields);
        let format = WithContext::ecs(ecs::Ecs, node_name);
        base.with(layer.event_format(format)).try_init()
    } else if is_json(settings) {
        let layer = layer.fmt_fields(SpanFields);
        let format = fmt::format()
            .json()
            .flatten_event(true)
            .with_span_list(false);
        base.with(layer.event_format(WithContext::json(format, node_name)))
            .try_init()
    } else if io::stderr().is_terminal() {
        let ansi = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        base.with(layer.with_ansi(ansi)).try_init()
    } else {
        let format = WithContext::text(fmt::format(), node_name);
        base.with(layer.with_ansi(false).event_format(format))
            .try_init()
    };
    started.map_err(|error| Failure::caused("starting the log", &error))?;
    std::panic::set_hook(Box::new(|panic| {
        let place = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let payload = panic.payload_as_str().unwrap_or("no message");
        tracing::error!(code = "panic", place, "panicked: {payload}");
    }));
    Ok(())
}

fn is_json(settings: &LogSettings) -> bool {
    match settings.format {
        LogFormat::Text => false,
        LogFormat::Json => true,
        LogFormat::Auto => !io::stderr().is_terminal(),
    }
}

/// Writes the failure that ends a node to a log of JSON lines, and returns what is still to be printed as text. That is nothing if the
/// settings name such a format, and the whole failure otherwise, since a person may be reading.
pub(crate) fn log_failure(settings: &LogSettings, failure: Failure) -> Failure {
    let Some(error) = &failure.message else {
        return failure;
    };
    if !is_json(settings) || !tracing::enabled!(target: EXIT_TARGET, tracing::Level::ERROR) {
        return failure;
    }
    let code = failure.code.as_deref().unwrap_or("node_failed");
    tracing::error!(target: EXIT_TARGET, code, hint = failure.hint, "{error}");
    if settings.format == LogFormat::Auto {
        return failure;
    }
    Failure::reported(failure.status)
}

/// Installs the metrics recorder; the gateway runs its upkeep.
pub(crate) fn start_metrics() -> Result<PrometheusHandle, Failure> {
    let suffixed = |builder: PrometheusBuilder, suffix: &str, bounds: &[f64]| {
        builder.set_buckets_for_metric(Matcher::Suffix(suffix.to_owned()), bounds)
    };
    let handle = suffixed(PrometheusBuilder::new(), "_seconds", &SECONDS)
        .and_then(|builder| suffixed(builder, "_tokens", &TOKENS))
        .and_then(|builder| suffixed(builder, "_bytes", &BYTES))
        .and_then(PrometheusBuilder::install_recorder)
        .map_err(|error| Failure::caused("starting the metrics recorder", &error))?;
    ultrakv_gateway::telemetry::describe();
    Ok(handle)
}
