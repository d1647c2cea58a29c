//! Sends continuous requests through the surviving nodes while another is killed, and counts the results before and after.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use ultrakv_base::to_u64;

use super::client::{Caching, DemoClient, Generated};
use super::cluster::DemoCluster;
use super::entries::{Entries, EntryCheckError, WriteOutcome};
use super::outcome::{FailureLog, Outcome, Window};
use super::script::{Progress, Question};
use crate::exit::{Failure, Status};

/// The number of prompts to complete before the kill, and after it.
const PROMPTS: (u64, u64) = (4, 8);
/// The time limit of each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(40);
/// The interval between two entry writes.
const ENTRY_EVERY: Duration = Duration::from_millis(10);

/// The phase of the demo's request stream, relative to the killing of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Before,
    After,
    Over,
}

/// The results of the demo's request stream so far.
#[derive(Debug, Default)]
struct StreamResults {
    phase: Phase,
    before: Window,
    after: Window,
    /// The responses, each with the index of its node and of its question.
    responses: Vec<(usize, usize, Generated)>,
    entries_correct: u64,
    wrong: FailureLog,
    failed: FailureLog,
}

impl StreamResults {
    const fn window(&mut self) -> &mut Window {
        match self.phase {
            Phase::Before => &mut self.before,
            Phase::After | Phase::Over => &mut self.after,
        }
    }

    fn fail(&mut self, message: String) {
        self.window().failed += 1;
        self.failed.add(message);
    }
}

/// A continuous stream of prompts and entry writes.
pub(super) struct Stream<'a> {
    /// The clients of all nodes; those before `first` are not used.
    clients: &'a [DemoClient],
    first: usize,
    questions: &'a [Question],
    results: watch::Sender<StreamResults>,
}

impl<'a> Stream<'a> {
    /// Creates a stream that uses the clients from index `first` on.
    pub(super) fn new(clients: &'a [DemoClient], first: usize, questions: &'a [Question]) -> Self {
        Self {
            clients,
            first,
            questions,
            results: watch::Sender::default(),
        }
    }

    /// Sends requests, kills the node meanwhile, and continues to send.
    pub(super) async fn run(
        self,
        cluster: &mut DemoCluster,
        victim: usize,
        entries: &mut Entries,
        progress: &impl Progress,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let all = to_u64(entries.len());
        let driven = async {
            let driven = self.drive(cluster, victim, all, progress).await;
            self.results
                .send_modify(|results| results.phase = Phase::Over);
            driven
        };
        let (driven, (), ()) = tokio::join!(
            driven,
            self.send_prompts(progress),
            self.write(&mut *entries)
        );
        driven?;
        let results = self.results.send_replace(StreamResults::default());
        outcome.kill.before = results.before;
        outcome.kill.after = results.after;
        outcome.entries_correct += results.entries_correct;
        outcome.kill.tried_again = entries.retries();
        outcome.wrong += results.wrong;
        outcome.failed += results.failed;
        for (at, number, response) in &results.responses {
            outcome.count(*at, response, Caching::NoResponseCache);
            if let Some(question) = self.questions.get(*number) {
                outcome.compare(&question.text, &question.answer, &response.text);
            }
        }
        Ok(())
    }

    async fn drive(
        &self,
        cluster: &mut DemoCluster,
        victim: usize,
        entries: u64,
        progress: &impl Progress,
    ) -> Result<(), Failure> {
        let mut results = self.results.subscribe();
        let enough = |window: &Window, questions| {
            window.questions >= questions && window.entries + window.failed >= entries
        };
        let before = results.wait_for(|results| enough(&results.before, PROMPTS.0));
        wait_for_phase(before).await?;
        progress.step("killing node-1 while the requests continue");
        cluster.kill(victim)?;
        self.results
            .send_modify(|results| results.phase = Phase::After);
        // Each entry is rewritten and read without the killed node.
        let after = results.wait_for(|results| enough(&results.after, PROMPTS.1));
        wait_for_phase(after).await
    }

    fn is_over(&self) -> bool {
        self.results.borrow().phase == Phase::Over
    }

    /// Sends prompts with the shared prefix one at a time, rotating over the nodes.
    async fn send_prompts(&self, progress: &impl Progress) {
        let clients = self.clients.iter().enumerate().skip(self.first);
        let questions = self.questions.iter().enumerate();
        // Rotates over both nodes and questions, so that each node gets each question.
        let pairs = questions
            .flat_map(|question| clients.clone().map(move |client| (client, question)))
            .cycle();
        for ((at, client), (number, question)) in pairs {
            if self.is_over() {
                return;
            }
            let response = client
                .process(&question.text, Caching::NoResponseCache)
                .await;
            progress.request_done();
            self.results.send_modify(|results| {
                results.window().questions += 1;
                match response {
                    Ok(response) => {
                        results.window().hits += u64::from(response.reused_tokens > 0);
                        results.responses.push((at, number, response));
                    }
                    Err(failure) => {
                        let message = failure.message.unwrap_or_default();
                        results.fail(format!("{}: {message}", client.name));
                    }
                }
            });
        }
    }

    /// Writes entries at one node and reads them at the next.
    async fn write(&self, entries: &mut Entries) {
        let clients = self.clients.get(self.first..).unwrap_or_default();
        let writers = clients.iter().cycle();
        let readers = clients.iter().cycle().skip(1);
        let mut every = tokio::time::interval(ENTRY_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let numbers = (0..entries.len()).cycle();
        for (number, (writer, reader)) in numbers.zip(writers.zip(readers)) {
            every.tick().await;
            if self.is_over() {
                return;
            }
            let stopwatch = writer.clock().stopwatch();
            let wrote = entries.write(number, writer).await;
            let write_ms = stopwatch.elapsed().as_secs_f64() * 1_000.0;
            let stopwatch = reader.clock().stopwatch();
            let read = entries.read(number, reader).await;
            let read_ms = stopwatch.elapsed().as_secs_f64() * 1_000.0;
            self.results.send_modify(|results| {
                let window = results.window();
                window.longest_entry_ms = window.longest_entry_ms.max(write_ms).max(read_ms);
                match wrote.and_then(|wrote| read.map(|()| wrote)) {
                    Ok(wrote) => {
                        window.entries += 1;
                        window.in_doubt += u64::from(wrote == WriteOutcome::DoneAgain);
                        results.entries_correct += 1;
                    }
                    Err(EntryCheckError::Failed(message)) => results.fail(message),
                    Err(EntryCheckError::Wrong(message)) => {
                        window.entries += 1;
                        results.wrong.add(message);
                    }
                }
            });
        }
    }
}

/// Waits for a phase to complete, with a timeout.
async fn wait_for_phase<T>(
    results: impl Future<Output = Result<T, watch::error::RecvError>>,
) -> Result<(), Failure> {
    let Ok(Ok(_)) = tokio::time::timeout(PHASE_TIMEOUT, results).await else {
        let limit = humantime::format_duration(PHASE_TIMEOUT);
        let message = format!("too few requests completed within {limit}");
        return Err(Failure::new(Status::Failed, message));
    };
    Ok(())
}
