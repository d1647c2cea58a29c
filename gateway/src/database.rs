//! Copies usage and the audit log to PostgreSQL, from one background task.
//!
//! Requests never wait for it: it reads counters that the services keep anyway, and a bounded queue of audit records. Rows carry
//! an id of this run of the node, so a write can be repeated without counting anything twice.

mod session;
mod target;
mod tls;
mod usage;

use std::time::Duration;

use metrics::{counter, gauge};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::Clock;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_config::Settings;
use ultrakv_gateway_core::audit::{Audit, DATABASE_LOST};
use ultrakv_gateway_inference::service_actor::Services;

use self::session::{Session, Source};
use self::target::Target;
use self::usage::Usage;

const UP: &str = "ultrakv_database_up";
/// The maximum audit records, and usage rows, that wait for the database.
const WAITING_MAX: usize = 16_384;
/// The maximum rows per statement.
const BATCH_MAX: usize = 1_024;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(16);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Why nothing was written to PostgreSQL. No message quotes the URL.
#[derive(Debug, thiserror::Error)]
enum DatabaseError {
    #[error("database.url cannot be used: {0}")]
    Url(&'static str),
    #[error("cannot set up TLS: {0}")]
    Tls(String),
    #[error(
        "the schema has version {found}, and this node supports up to {supported}: upgrade the node"
    )]
    Newer { found: i32, supported: usize },
    #[error("{}", with_cause(.0))]
    Postgres(#[from] tokio_postgres::Error),
    #[error("no response in {WRITE_TIMEOUT:?}")]
    Timeout,
}

fn with_cause(error: &tokio_postgres::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

impl DatabaseError {
    const fn code(&self) -> &'static str {
        match self {
            Self::Url(_) => "database.url",
            Self::Tls(_) => "database.tls",
            Self::Newer { .. } => "database.schema_newer",
            Self::Postgres(_) | Self::Timeout => "database.unavailable",
        }
    }
}

/// The handle of the background task that writes usage and audit records to PostgreSQL.
pub(crate) struct Database {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Database {
    /// Starts the writer task if a database is configured. An unusable URL is only reported. The current error is published to `error`.
    pub(crate) fn start(
        settings: &Settings,
        audit: Option<mpsc::Receiver<String>>,
        services: &Services,
        clock: &Clock,
        error: watch::Sender<Option<String>>,
    ) -> Option<Self> {
        let (url, audit) = settings.database.url.as_ref().zip(audit)?;
        gauge!(UP).set(0.0);
        count_lost("audit", 0);
        count_lost("usage", 0);
        let target = Target::parse(url.expose());
        let target = target.inspect_err(|it| report(it, &error)).ok()?;
        let writer = Writer {
            target,
            source: Source {
                node: settings.node.name.clone(),
                run: uuid::Uuid::now_v7().to_string(),
            },
            session: None,
            services: services.clone(),
            names: settings.services.keys().cloned().collect(),
            clock: clock.clone(),
            usage: Usage::default(),
            audit,
            batch: Vec::new(),
            numbered: 0,
            error,
        };
        let stop = CancellationToken::new();
        let task = tokio::spawn(writer.run(stop.clone()));
        Some(Self { stop, task })
    }

    /// Writes the remaining records to the database, for at most [`FLUSH_TIMEOUT`].
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(code = "panic", %error, "the database task failed");
        }
    }
}

/// If a database is configured, makes the audit log copy its records to the returned queue.
pub(crate) fn subscribe(settings: &Settings, audit: &mut Audit) -> Option<mpsc::Receiver<String>> {
    let url = settings.database.url.as_ref();
    url.map(|_| audit.copy_for_database(WAITING_MAX))
}

fn report(error: &DatabaseError, present: &watch::Sender<Option<String>>) {
    present.send_replace(Some(error.to_string()));
    tracing::error!(%error, code = error.code(), "cannot write to the database");
}

fn count_lost(kind: &'static str, records: usize) {
    counter!(DATABASE_LOST, "kind" => kind).increment(to_u64(records));
}

struct Writer {
    target: Target,
    source: Source,
    session: Option<Session>,
    services: Services,
    names: Vec<String>,
    clock: Clock,
    usage: Usage,
    audit: mpsc::Receiver<String>,
    /// Audit records that were taken from the queue and are not confirmed yet.
    batch: Vec<String>,
    /// The number of audit records before those in `batch`.
    numbered: i64,
    error: watch::Sender<Option<String>>,
}

impl Writer {
    async fn run(mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.write_forever()).await;
        let flushed = timeout(FLUSH_TIMEOUT, self.flush()).await;
        if !matches!(flushed, Ok(Ok(()))) {
            tracing::warn!(
                code = "database_records_lost",
                audit = self.batch.len() + self.audit.len(),
                usage = self.usage.waiting(),
                "the last records may be missing from the database"
            );
        }
    }

    async fn write_forever(&mut self) {
        let mut pause = WRITE_INTERVAL;
        // The last attempt's error, so that an outage is logged once.
        let mut last: Option<Result<(), String>> = None;
        loop {
            self.sample().await;
            let written = timeout(WRITE_TIMEOUT, self.write()).await;
            let written = written.unwrap_or(Err(DatabaseError::Timeout));
            let outcome = Some(written.as_ref().map_err(ToString::to_string).copied());
            if outcome != last {
                match &written {
                    Ok(()) => {
                        self.error.send_replace(None);
                        tracing::info!("usage and audit records go to the database");
                    }
                    Err(error) => report(error, &self.error),
                }
                last = outcome;
            }
            gauge!(UP).set(f64::from(u8::from(written.is_ok())));
            if written.is_err() {
                sleep(pause).await;
                pause = RETRY_AFTER_MAX.min(pause * 2);
                continue;
            }
            pause = WRITE_INTERVAL;
            if self.audit.len() < BATCH_MAX {
                sleep(pause).await;
            }
        }
    }

    async fn flush(&mut self) -> Result<(), DatabaseError> {
        self.sample().await;
        while !self.batch.is_empty() || !self.audit.is_empty() || self.usage.waiting() > 0 {
            self.write().await?;
        }
        Ok(())
    }

    async fn sample(&mut self) {
        for name in &self.names {
            if let Some(stats) = self.services.stats(name).await {
                let dropped = self.usage.add(name, &stats, self.clock.unix().seconds());
                count_lost("usage", dropped);
            }
        }
    }

    /// Writes one batch each of usage rows and audit records. If it fails or is cancelled,
    /// the connection is closed and the batches are kept.
    async fn write(&mut self) -> Result<(), DatabaseError> {
        let session = match self.session.take().filter(Session::is_open) {
            Some(session) => session,
            None => Session::open(&self.target).await?,
        };
        let rows = self.usage.unwritten(BATCH_MAX);
        if !rows.is_empty() {
            session.write_usage(&self.source, &rows).await?;
            self.usage.confirm(&rows);
        }
        while self.batch.len() < BATCH_MAX
            && let Ok(record) = self.audit.try_recv()
        {
            self.batch.push(record);
        }
        if !self.batch.is_empty() {
            let stored = session.write_audit(&self.source, self.numbered, &self.batch);
            if !stored.await? {
                count_lost("audit", self.batch.len());
            }
            self.numbered += i64::try_from(self.batch.len()).debug_unwrap_or(0);
            self.batch.clear();
        }
        self.session = Some(session);
        Ok(())
    }
}
