//! Group commit on the leader: commands that are proposed at about the same time share one log entry.
//!
//! The queue is bounded, and control commands go before directory records. A command that may still be applied is never reported
//! as not applied.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cluster_protocol::metadata::{Command, EntryBuilder, Outcome};

use super::control::ControlError;
use super::registry;
use super::types::{Batch, Raft, RaftTypes};

/// The maximum number of queued commands.
const WAITING_MAX: usize = 16_384;
/// The maximum total size of queued commands.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// The maximum number of proposed but uncommitted log entries; each holds at most 64 KiB.
const IN_FLIGHT_MAX: usize = 64;
/// With this many Raft log entries in flight, the next one waits until it is full: further small entries would cost a flush each and gain
/// nothing.
const EAGER_MAX: usize = 2;
/// The size that is charged for a command, in addition to its records.
const COMMAND_BYTES: usize = 512;

pub(super) type ProposalResult = Result<Vec<Outcome>, ControlError>;

/// The result of one proposed command.
enum CommandResult {
    Done(Outcome),
    /// The command never reached the Raft log.
    NotProposed(ControlError),
    /// The command may have reached the Raft log.
    Unknown,
}

struct JobState {
    results: Vec<Option<CommandResult>>,
    left: usize,
    is_taken: bool,
    is_cancelled: bool,
    sender: Option<oneshot::Sender<ProposalResult>>,
}

/// The commands of one call. They may be spread over several log entries.
struct Job(Mutex<JobState>);

impl Job {
    /// Marks the call's commands as taken for a log entry, unless the caller has cancelled. Returns whether they were taken.
    fn take(&self) -> bool {
        let mut state = self.0.lock();
        state.is_taken = !state.is_cancelled;
        state.is_taken
    }

    /// Cancels the job, and returns whether it is certain that none of it was or will be proposed.
    fn cancel(&self) -> bool {
        let mut state = self.0.lock();
        state.is_cancelled = !state.is_taken;
        state.is_cancelled
    }

    fn settle(&self, index: usize, result: CommandResult) {
        let mut state = self.0.lock();
        let Some(slot) = state.results.get_mut(index).filter(|slot| slot.is_none()) else {
            return;
        };
        *slot = Some(result);
        state.left -= 1;
        if state.left == 0
            && let Some(sender) = state.sender.take()
        {
            let results = std::mem::take(&mut state.results);
            // The caller may have stopped waiting.
            let _ = sender.send(combine(results));
        }
    }
}

/// Combines the commands' results: all applied, certainly none applied, or unknown.
fn combine(results: Vec<Option<CommandResult>>) -> ProposalResult {
    let mut outcomes = Vec::with_capacity(results.len());
    let mut refused = None;
    let count = results.len();
    let mut refusals = 0;
    for result in results {
        match result {
            Some(CommandResult::Done(outcome)) => outcomes.push(outcome),
            Some(CommandResult::NotProposed(error)) => {
                refusals += 1;
                refused = Some(error);
            }
            Some(CommandResult::Unknown) | None => return Err(ControlError::Unknown),
        }
    }
    match refused {
        None => Ok(outcomes),
        Some(error) if refusals == count => Err(error),
        Some(_) => Err(ControlError::Unknown),
    }
}

/// The handle that reports one command's result. Dropping it unsettled reports an unknown result, so that no caller waits forever.
struct ResultHandle {
    job: Arc<Job>,
    index: usize,
}

impl ResultHandle {
    fn settle(self, result: CommandResult) {
        self.job.settle(self.index, result);
    }
}

impl Drop for ResultHandle {
    fn drop(&mut self) {
        self.job.settle(self.index, CommandResult::Unknown);
    }
}

struct Item {
    command: Command,
    bytes: usize,
    interval: Duration,
    handle: ResultHandle,
}

#[derive(Default)]
struct Waiting {
    control: VecDeque<Item>,
    records: VecDeque<Item>,
    bytes: usize,
    is_closed: bool,
}

impl Waiting {
    fn pop(&mut self) -> Option<Item> {
        let item = self
            .control
            .pop_front()
            .or_else(|| self.records.pop_front())?;
        self.bytes = self.bytes.checked_sub(item.bytes).debug_unwrap_or(0);
        Some(item)
    }

    fn unpop(&mut self, item: Item) {
        self.bytes = self.bytes.saturating_add(item.bytes);
        if item.command.is_control() {
            self.control.push_front(item);
        } else {
            self.records.push_front(item);
        }
    }
}

/// Commands that wait to be proposed.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    notify: Notify,
}

/// A caller's handle to its queued commands.
pub(super) struct Ticket {
    job: Arc<Job>,
    response: oneshot::Receiver<ProposalResult>,
}

impl Ticket {
    /// Waits for the result, which arrives once all the call's log entries are applied.
    pub(super) async fn response(&mut self) -> ProposalResult {
        let response = (&mut self.response).await;
        response.unwrap_or(Err(ControlError::Unknown))
    }

    /// Stops waiting, and returns the error to report: `Deadline` if nothing was proposed, otherwise `Unknown`.
    pub(super) fn cancel(&self) -> ControlError {
        if self.job.cancel() {
            ControlError::Deadline
        } else {
            ControlError::Unknown
        }
    }
}

impl Queue {
    /// Queues all of the commands, or none of them. They may wait until `interval` after the previous log entry.
    pub(super) fn push(
        &self,
        commands: Vec<Command>,
        interval: Duration,
    ) -> Result<Ticket, ControlError> {
        let (sender, receiver) = oneshot::channel();
        let count = commands.len();
        let job = Arc::new(Job(Mutex::new(JobState {
            results: (0..count).map(|_| None).collect(),
            left: count,
            is_taken: false,
            is_cancelled: false,
            sender: Some(sender),
        })));
        let size = |command: &Command| match command {
            Command::Directory(batch) => batch.0.len().saturating_add(COMMAND_BYTES),
            _ => COMMAND_BYTES,
        };
        let bytes: usize = commands.iter().map(size).sum();
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(ControlError::Unavailable);
        }
        let items = waiting.control.len() + waiting.records.len();
        if items + count > WAITING_MAX || waiting.bytes + bytes > WAITING_BYTES_MAX {
            metrics::counter!("ultrakv_raft_proposals_busy_total").increment(1);
            return Err(ControlError::Busy);
        }
        for (index, command) in commands.into_iter().enumerate() {
            let item = Item {
                bytes: size(&command),
                command,
                interval,
                handle: ResultHandle {
                    job: Arc::clone(&job),
                    index,
                },
            };
            waiting.bytes += item.bytes;
            if item.command.is_control() {
                waiting.control.push_back(item);
            } else {
                waiting.records.push_back(item);
            }
        }
        drop(waiting);
        self.notify.notify_one();
        Ok(Ticket {
            job,
            response: receiver,
        })
    }

    /// Fails all queued commands, and all that are pushed later.
    pub(super) fn close(&self) {
        let closed = Waiting {
            is_closed: true,
            ..Waiting::default()
        };
        let waiting = std::mem::replace(&mut *self.waiting.lock(), closed);
        for item in waiting.control.into_iter().chain(waiting.records) {
            item.handle
                .settle(CommandResult::NotProposed(ControlError::Unavailable));
        }
    }
}

/// A log entry that is being filled.
#[derive(Default)]
struct PendingItem {
    builder: EntryBuilder,
    /// The result handles of the log entry's commands, in the order in which they were pushed.
    handles: Vec<ResultHandle>,
    is_full: bool,
    /// The shortest interval of its commands.
    interval: Option<Duration>,
}

impl PendingItem {
    /// Fills the Raft log entry with commands from the queue.
    fn fill(&mut self, queue: &Queue) {
        let mut waiting = queue.waiting.lock();
        while let Some(item) = waiting.pop() {
            if !item.handle.job.take() {
                continue;
            }
            if self.builder.push(&item.command) {
                self.handles.push(item.handle);
                self.interval = Some(item.interval.min(self.interval.unwrap_or(Duration::MAX)));
            } else if self.builder.is_empty() {
                item.handle
                    .settle(CommandResult::NotProposed(ControlError::TooLarge));
            } else {
                self.is_full = true;
                waiting.unpop(item);
                return;
            }
        }
    }
}

/// Proposes queued commands for as long as the node runs.
pub(super) async fn run(raft: Raft, queue: Arc<Queue>) {
    let mut in_flight = FuturesUnordered::new();
    let mut filling = PendingItem::default();
    let mut proposed_at = Instant::now();
    loop {
        filling.fill(&queue);
        let due = proposed_at + filling.interval.unwrap_or_default();
        let is_due = due <= Instant::now();
        let is_eager = is_due && in_flight.len() < EAGER_MAX || filling.is_full;
        if !filling.builder.is_empty() && is_eager && in_flight.len() < IN_FLIGHT_MAX {
            let full = std::mem::take(&mut filling);
            // Submitted here rather than inside the in-flight future, so that entries reach the log in the order in which they were
            // filled.
            in_flight.push(propose(&raft, full).await);
            proposed_at = Instant::now();
            continue;
        }
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            () = queue.notify.notified() => {}
            () = tokio::time::sleep_until(due), if !is_due => {}
        }
    }
}

/// Submits one log entry to Raft, and returns a future that waits for it and reports its commands' results.
async fn propose(raft: &Raft, filling: PendingItem) -> impl Future<Output = ()> + use<> {
    let (bytes, order) = filling.builder.finish();
    metrics::counter!("ultrakv_raft_entries_proposed_total").increment(1);
    metrics::counter!("ultrakv_raft_commands_proposed_total").increment(to_u64(order.len()));
    let submitted = match Batch::new(Bytes::from(bytes)) {
        Ok(batch) => {
            let (responder, response) = ProgressResponder::complete_only();
            match raft.client_write_ff(batch, Some(responder)).await {
                Ok(()) => Ok(response),
                Err(fatal) => Err(ControlError::Fatal {
                    reason: fatal.to_string(),
                }),
            }
        }
        Err(_) => Err(ControlError::TooLarge),
    };
    let mut handles: Vec<_> = filling.handles.into_iter().map(Some).collect();
    async move {
        let results = match submitted {
            Ok(response) => results(response.await.ok(), order.len()),
            Err(error) => all(order.len(), || CommandResult::NotProposed(error.clone())),
        };
        for (pushed, result) in order.into_iter().zip(results) {
            if let Some(handle) = handles.get_mut(pushed).and_then(Option::take) {
                handle.settle(result);
            }
        }
    }
}

fn all(count: usize, result: impl Fn() -> CommandResult) -> Vec<CommandResult> {
    (0..count).map(|_| result()).collect()
}

/// Returns the results of an entry's commands, in their order in the entry.
fn results(written: Option<ClientWriteResult<RaftTypes>>, count: usize) -> Vec<CommandResult> {
    match written {
        Some(Ok(response)) => match registry::outcomes(&response.data.0) {
            Some(outcomes) if outcomes.len() == count => {
                outcomes.into_iter().map(CommandResult::Done).collect()
            }
            _ => all(count, || CommandResult::Unknown),
        },
        // An entry that was logged and then lost has another error, and another leader may still commit it.
        Some(Err(ClientWriteError::ForwardToLeader(_))) => all(count, || {
            CommandResult::NotProposed(ControlError::NotLeader { leader: None })
        }),
        _ => all(count, || CommandResult::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster_protocol::metadata::{DirectoryBatch, Done};

    use super::*;

    fn result(done: bool) -> Option<CommandResult> {
        Some(if done {
            CommandResult::Done(Outcome::Applied(Done::Set))
        } else {
            CommandResult::NotProposed(ControlError::Busy)
        })
    }

    #[test]
    fn a_call_is_not_done_only_when_no_part_of_it_may_be() {
        assert_eq!(combine(vec![result(true), result(true)]).unwrap().len(), 2);
        assert_eq!(combine(vec![result(false)]), Err(ControlError::Busy));
        assert_eq!(
            combine(vec![result(false), result(true)]),
            Err(ControlError::Unknown)
        );
        for other in [Some(CommandResult::Unknown), None] {
            assert_eq!(
                combine(vec![result(false), other]),
                Err(ControlError::Unknown)
            );
        }
    }

    #[test]
    fn control_goes_first_and_cancelled_calls_are_never_proposed() {
        let queue = Queue::default();
        let records = || Command::Directory(DirectoryBatch(vec![1; 60 << 10]));
        let raise = Command::VersionRaise { from: 1, to: 2 };
        let first = queue
            .push(vec![records(), records()], Duration::ZERO)
            .unwrap();
        let left = queue.push(vec![raise.clone()], Duration::ZERO).unwrap();
        assert_eq!(left.cancel(), ControlError::Deadline);
        let late = queue.push(vec![raise], Duration::ZERO).unwrap();
        let mut filling = PendingItem::default();
        filling.fill(&queue);
        assert_eq!(filling.handles.len(), 2, "one control command, one batch");
        assert!(filling.is_full && Arc::ptr_eq(&filling.handles[0].job, &late.job));
        assert_eq!(first.cancel(), ControlError::Unknown);
        assert_eq!(late.cancel(), ControlError::Unknown);
    }

    #[test]
    fn one_urgent_command_ends_the_wait_of_batched_ones() {
        let (queue, mut filling) = (Queue::default(), PendingItem::default());
        let intervals = [400, 0, 400].map(|ms| {
            let records = Command::Directory(DirectoryBatch(vec![1]));
            queue
                .push(vec![records], Duration::from_millis(ms))
                .unwrap();
            filling.fill(&queue);
            filling.interval.unwrap().as_millis()
        });
        assert_eq!(intervals, [400, 0, 0]);
    }

    #[test]
    fn the_queue_is_bounded_by_bytes() {
        let queue = Queue::default();
        let records = || Command::Directory(DirectoryBatch(vec![1; 60 << 10]));
        let taken = (0..10_000).take_while(|_| queue.push(vec![records()], Duration::ZERO).is_ok());
        let taken = taken.count();
        assert!((500..600).contains(&taken), "{taken}");
        let mut filling = PendingItem::default();
        filling.fill(&queue);
        assert!(
            queue.push(vec![records()], Duration::ZERO).is_ok(),
            "there is room again"
        );
    }

    #[tokio::test]
    async fn callers_do_not_wait_for_a_stopped_batcher() {
        let queue = Queue::default();
        let raise = || Command::VersionRaise { from: 1, to: 2 };
        let mut taken = queue.push(vec![raise()], Duration::ZERO).unwrap();
        let mut filling = PendingItem::default();
        filling.fill(&queue);
        let mut waiting = queue.push(vec![raise()], Duration::ZERO).unwrap();
        drop(filling);
        assert_eq!(taken.response().await, Err(ControlError::Unknown));
        queue.close();
        assert_eq!(waiting.response().await, Err(ControlError::Unavailable));
        let late = queue.push(vec![raise()], Duration::ZERO).map(drop);
        assert_eq!(late, Err(ControlError::Unavailable));
    }
}
