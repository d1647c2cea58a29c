//! The node's traffic of the last hour, kept in memory for the console and `ultrakv stats`.

mod counts;
mod steps;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::Mutex;
use ultrakv_base::to_millis;
use ultrakv_gateway_inference::stats::StatsSources;

pub(crate) use self::counts::OPERATION_LATENCY;
pub(crate) use self::steps::History;
use self::steps::{STEP_MS, Timeline};
pub(crate) use self::summary::{HEADLINE_STEPS, Period, periods};

/// The timeout for reading the counters, including the wait for other readers.
const READ_TIME: Duration = Duration::from_secs(2);

/// Records the history until the node begins to stop; cheap to clone.
#[derive(Clone)]
pub(crate) struct HistoryRecorder(Arc<Inner>);

struct Inner {
    sources: StatsSources,
    recorded: PrometheusHandle,
    /// The Unix time at which the uptime was zero. Nodes' steps thus begin together, and a later change of the clock moves none.
    started_ms: u64,
    /// Locked while the counters are read, because an older reading after a newer one would look like a reset.
    timeline: Mutex<Timeline>,
}

impl HistoryRecorder {
    pub(crate) fn start(sources: &StatsSources, recorded: &PrometheusHandle) -> Self {
        let now_ms = sources.cluster.clock().unix().0;
        let started_ms = now_ms.saturating_sub(to_millis(sources.uptime.elapsed()));
        let recorder = Self(Arc::new(Inner {
            sources: sources.clone(),
            recorded: recorded.clone(),
            started_ms,
            timeline: Mutex::new(Timeline::new(started_ms)),
        }));
        let stopping = sources.draining.clone();
        tokio::spawn(stopping.run_until_cancelled_owned(recorder.clone().end_steps()));
        recorder
    }

    /// The history up to this moment; `None` if the counters could not be read in time.
    pub(crate) async fn read(&self) -> Option<History> {
        let reading = async {
            let mut timeline = self.0.timeline.lock().await;
            let counts = counts::read(&self.0.sources, &self.0.recorded.render()).await;
            timeline.record(self.now_ms(), counts);
            timeline.history().clone()
        };
        tokio::time::timeout(READ_TIME, reading).await.ok()
    }

    async fn end_steps(self) {
        loop {
            let left_ms = STEP_MS - self.now_ms() % STEP_MS;
            tokio::time::sleep(Duration::from_millis(left_ms)).await;
            self.read().await;
        }
    }

    fn now_ms(&self) -> u64 {
        self.0.started_ms + to_millis(self.0.sources.uptime.elapsed())
    }
}
