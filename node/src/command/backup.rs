//! `ultrakv backup`: moves archives between a cluster and this machine's files or S3, and manages them there.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::Body;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_actors::Clock;
use ultrakv_base::to_u64;
use ultrakv_gateway::backup::{self, Archive, BackupError, Location, Restored, Retention, Summary};

use super::cluster::client;
use crate::args::{BackupCommand, LocationArguments, Output, TransferArguments};
use crate::client::{NodeClient, one_line};
use crate::exit::{Failure, Status};
use crate::progress::Gauge;
use crate::{format, output};

const BAR: &str = "{bar:40} {bytes}/{total_bytes} {bytes_per_sec}";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The progress of a node's backup or restore.
#[derive(Deserialize)]
struct Progress {
    phase: String,
    done_bytes: u64,
    total_bytes: u64,
}

#[derive(Deserialize, Serialize)]
struct RestoreResponse {
    restored: Restored,
}

pub(super) async fn run(command: &BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Create(arguments) => create(&arguments.transfer, !arguments.no_blocks).await,
        BackupCommand::Restore(arguments) => restore(arguments).await,
        BackupCommand::Verify(arguments) => verify(arguments).await,
        BackupCommand::List(arguments) => {
            let folder = Location::parse(&arguments.location).map_err(failure)?;
            print_archives(&folder.list().await.map_err(failure)?, arguments.output)
        }
        BackupCommand::Prune(arguments) => {
            let folder = Location::parse(&arguments.folder.location).map_err(failure)?;
            let retention = Retention {
                age: arguments.older_than,
                newest: arguments.keep,
            };
            let pruned = folder
                .prune(retention, Clock::machine().unix())
                .await
                .map_err(failure)?;
            output::message(&format!("archives deleted: {}", pruned.len()));
            print_archives(&pruned, arguments.folder.output)
        }
    }
}

fn failure(error: BackupError) -> Failure {
    let status = match error {
        BackupError::Location(_) => Status::Usage,
        _ => Status::Failed,
    };
    Failure::new(status, &error).code(error.code())
}

async fn create(arguments: &TransferArguments, with_blocks: bool) -> Result<(), Failure> {
    let mut name = arguments.location.clone();
    let service = arguments.service.as_deref();
    let is_bucket = name
        .strip_prefix("s3://")
        .is_some_and(|rest| !rest.contains('/'));
    if name.ends_with('/') || is_bucket || Path::new(&name).is_dir() {
        let file = Archive::name_for(Clock::machine().unix(), service);
        name = format!("{}/{file}", name.trim_end_matches('/'));
    }
    let location = Location::parse(&name).map_err(failure)?;
    let client = client(&arguments.reach)?;
    let path = if with_blocks {
        "/v1/backups/export"
    } else {
        "/v1/backups/export?blocks=false"
    };
    let download = async {
        let response = client.download(path, service).await?;
        let chunks = backup::received(response.bytes_stream());
        location.write(chunks).await.map_err(failure)
    };
    let summary = with_progress(&client, download).await?;
    print_summary(&name, &summary, arguments.reach.output)
}

async fn verify(arguments: &LocationArguments) -> Result<(), Failure> {
    let location = Location::parse(&arguments.location).map_err(failure)?;
    let (total_bytes, chunks) = location.read().await.map_err(failure)?;
    let mut gauge = Gauge::new(BAR, "read");
    let mut done_bytes = 0;
    let chunks = chunks.map_ok(move |chunk| {
        done_bytes += to_u64(chunk.len());
        gauge.show(done_bytes, total_bytes);
        chunk
    });
    let summary = backup::verify(chunks.boxed()).await.map_err(failure)?;
    print_summary(&arguments.location, &summary, arguments.output)
}

async fn restore(arguments: &TransferArguments) -> Result<(), Failure> {
    let location = Location::parse(&arguments.location).map_err(failure)?;
    let (bytes, chunks) = location.read().await.map_err(failure)?;
    let client = client(&arguments.reach)?;
    let upload = async {
        let service = arguments.service.as_deref();
        client
            .upload(
                "/v1/backups/import",
                service,
                bytes,
                Body::wrap_stream(chunks),
            )
            .await
    };
    let response: RestoreResponse = with_progress(&client, upload).await?.into_result()?;
    let restored = &response.restored;
    if let Some(warning) = &restored.warning {
        output::message(&one_line(warning));
    }
    output::result(arguments.reach.output, &response, || {
        output::print_text_table(&[
            row("services", one_line(&restored.services.join(", "))),
            row("tokens", format::count(restored.tokens)),
            row("entries", format::count(restored.entries)),
            row("blocks", format::count(restored.blocks)),
            row("expired", format::count(restored.expired)),
            row("erased", format::count(restored.erased)),
            row("refused blocks", format::count(restored.refused_blocks)),
        ])
    })
}

async fn progress(client: &NodeClient) -> Result<Progress, Failure> {
    client.get("/v1/backups/status").await?.into_result()
}

/// Awaits a backup request, and meanwhile displays the progress that the node reports.
async fn with_progress<T>(
    client: &NodeClient,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    // A wrong address or token is found before a transfer begins.
    progress(client).await?;
    tokio::select! {
        result = work => result,
        () = show_progress(client) => Err(Failure::reported(Status::Failed)),
    }
}

/// Polls and displays the node's progress. Never returns.
async fn show_progress(client: &NodeClient) {
    let mut phase = String::new();
    let mut gauge = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(now) = progress(client).await else {
            continue;
        };
        if now.phase != phase {
            phase = now.phase;
            let done = match phase.as_str() {
                "exporting" => Some("exported"),
                "verifying" => Some("read"),
                "restoring" => Some("restored"),
                _ => None,
            };
            gauge = done.map(|done| Gauge::new(BAR, done));
        }
        if let Some(gauge) = &mut gauge {
            gauge.show(now.done_bytes.min(now.total_bytes), now.total_bytes);
        }
    }
}

fn row(name: &str, value: String) -> Vec<String> {
    vec![name.to_owned(), value]
}

fn time(unix_ms: u64) -> String {
    // The end of the year 9999, after which RFC 3339 has no times.
    const UNIX_MS_MAX: u64 = 253_402_300_799_000;
    let since = Duration::from_millis(unix_ms.min(UNIX_MS_MAX));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since).to_string()
}

fn print_summary(name: &str, summary: &Summary, style: Output) -> Result<(), Failure> {
    output::result(style, &json!({"name": name, "contents": summary}), || {
        output::print_text_table(&[
            row("archive", name.to_owned()),
            row("created", time(summary.created_unix_ms)),
            row("size", format::bytes(summary.bytes)),
            row("services", one_line(&summary.services.join(", "))),
            row("tokens", format::count(summary.tokens)),
            row("entries", format::count(summary.entries)),
            row("blocks", format::count(summary.blocks)),
            row("missed blocks", format::count(summary.missed_blocks)),
        ])
    })
}

fn print_archives(archives: &[Archive], style: Output) -> Result<(), Failure> {
    let row = |archive: &Archive| {
        vec![
            archive.name.clone(),
            time(archive.created_unix_ms),
            archive
                .service
                .clone()
                .unwrap_or_else(|| "(all)".to_owned()),
            format::bytes(archive.bytes),
        ]
    };
    let rows: Vec<Vec<String>> = archives.iter().map(row).collect();
    output::result(style, &json!({"archives": archives}), || {
        output::print_records(&["name", "created", "service", "size"], &rows, 3)
    })
}
