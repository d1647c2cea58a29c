//! Asynchronous Raft proposals from this node's components: slot changes and directory batches.
//!
//! It merges many small proposals into few, and bounds those that wait. The originator repeats a proposal that is lost.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use ultrakv_actors::{Clock, UnixMs};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::directory::Applied;
use ultrakv_cluster_protocol::metadata::{
    Command, DirectoryBatch, Done, Outcome, SlotChange, SlotClaim, View,
};
use ultrakv_cluster_protocol::replica::{Proposal, Urgency};
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::Incarnation;

use crate::block::{RecordSink, SinkError};
use crate::entry::{Proposer, ticks};
use ultrakv_actors::supervise::Failed;

/// Slot commands per Raft proposal. The number that wait is bounded by the number of slots, since each has at most one.
const CHUNK: usize = 512;
/// The timeout for committing one chunk of slot commands. Its originators propose again long before that.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for committing a directory batch.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// The batching delay for a proposal of `Urgency::Soon`: the time in which all shards of a node take a step.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The delay after a failed proposal, such as while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The pending slot commands.
#[derive(Default)]
struct Waiting {
    /// The latest command for each slot.
    commands: BTreeMap<u16, Command>,
    /// The highest urgency among the pending commands.
    haste: Urgency,
}

/// Batches slot commands and proposes them to the leader.
#[derive(Default)]
pub(crate) struct SlotProposals {
    waiting: Mutex<Waiting>,
    /// Signals that a slot command is pending.
    pending: Notify,
    /// Signals that a slot command is more urgent than all that were pending.
    escalated: Notify,
}

impl fmt::Debug for SlotProposals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotProposals")
            .field("waiting", &self.waiting.lock().commands.len())
            .finish_non_exhaustive()
    }
}

/// Whether a slot has already left the epoch that a command expects.
fn is_decided(command: &Command, view: &View) -> bool {
    let (Command::SlotChange(SlotChange { slot, epoch, .. })
    | Command::SlotClaim(SlotClaim { slot, epoch, .. })) = command
    else {
        return false;
    };
    let record = view.slots().get(*slot);
    record.is_some_and(|record| record.ownership.epoch > *epoch)
}

/// Returns how long pending commands may wait for batching; `None` if they must be sent now.
const fn batch_delay(haste: Urgency, now: UnixMs) -> Option<Duration> {
    match haste {
        Urgency::Now => None,
        Urgency::Soon => Some(BATCH_DELAY),
        Urgency::Later => Some(ticks::until_beat_end(now)),
    }
}

impl SlotProposals {
    /// Queues a command. Returns false if the same one is already pending, in which case it is proposed only once.
    fn put(&self, slot: u16, command: Command, haste: Urgency) -> bool {
        let (is_new, is_more_urgent) = {
            let mut waiting = self.waiting.lock();
            let is_new = waiting.commands.get(&slot) != Some(&command);
            waiting.commands.insert(slot, command);
            let haste = haste.max(waiting.haste);
            let former = std::mem::replace(&mut waiting.haste, haste);
            (is_new, haste > former)
        };
        self.pending.notify_one();
        if is_more_urgent {
            self.escalated.notify_one();
        }
        is_new
    }

    /// Waits for as long as the most urgent pending command allows.
    async fn gather(&self, clock: &Clock) {
        loop {
            let haste = self.waiting.lock().haste;
            let Some(batch_delay) = batch_delay(haste, clock.unix()) else {
                return;
            };
            if tokio::time::timeout(batch_delay, self.escalated.notified())
                .await
                .is_err()
            {
                return;
            }
        }
    }

    fn take(&self) -> Vec<Command> {
        let mut waiting = self.waiting.lock();
        let mut taken = Vec::new();
        while taken.len() < CHUNK
            && let Some((_, command)) = waiting.commands.pop_first()
        {
            taken.push(command);
        }
        // The remaining commands have already waited as long, so send them at once.
        let is_over = waiting.commands.is_empty();
        waiting.haste = if is_over {
            Urgency::Later
        } else {
            Urgency::Now
        };
        if !is_over {
            self.pending.notify_one();
        }
        taken
    }

    /// Proposes the pending commands, one chunk at a time.
    pub(crate) async fn run(&self, consensus: &Consensus) -> Failed {
        loop {
            self.pending.notified().await;
            self.gather(consensus.clock()).await;
            let mut commands = self.take();
            let view = consensus.view();
            // Replicas repeat a proposal until they hear of the decision, and every node would have to log and refuse it.
            commands.retain(|command| !is_decided(command, &view));
            if commands.is_empty() {
                continue;
            }
            let deadline = consensus.clock().deadline(PROPOSE_TIMEOUT);
            if let Err(error) = consensus.propose(commands, deadline).await {
                tracing::debug!(%error, "failed to commit slot changes; they will be proposed again");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Proposer for SlotProposals {
    fn propose_slot(&self, slot: u16, proposal: Proposal, haste: Urgency) -> bool {
        let change = SlotChange::of(slot, &proposal);
        self.put(slot, Command::SlotChange(change), haste)
    }

    fn claim_slot(&self, slot: u16, epoch: Epoch, member: Incarnation) {
        let claim = SlotClaim {
            slot,
            epoch,
            member,
        };
        self.put(slot, Command::SlotClaim(claim), Urgency::Now);
    }

    fn restore_slot(&self, slot: u16, epoch: Epoch, member: Incarnation) {
        let claim = SlotClaim {
            slot,
            epoch,
            member,
        };
        self.put(slot, Command::SlotRestore(claim), Urgency::Now);
    }
}

/// Commits directory batches through Raft.
#[derive(Clone)]
pub(crate) struct Records(pub(crate) Consensus);

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Records")
    }
}

impl Records {
    fn commit(
        &self,
        batch: Vec<u8>,
        is_batched: bool,
    ) -> BoxFuture<'static, Result<Applied, SinkError>> {
        let consensus = self.0.clone();
        async move {
            let failed = |reason: String| SinkError { reason };
            let deadline = consensus.clock().deadline(RECORD_TIMEOUT);
            let commands = vec![Command::Directory(DirectoryBatch(batch))];
            let outcomes = if is_batched {
                consensus.propose_batched(commands, deadline).await
            } else {
                consensus.propose(commands, deadline).await
            };
            match outcomes.map_err(|error| failed(error.to_string()))?.pop() {
                Some(Outcome::Applied(Done::Directory(applied))) => Ok(applied),
                other => Err(failed(format!("{other:?}"))),
            }
        }
        .boxed()
    }
}

impl RecordSink for Records {
    fn propose(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        self.commit(batch, false)
    }

    fn propose_batched(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        self.commit(batch, true)
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.0.changes()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use ultrakv_actors::BootId;
    use ultrakv_cluster_protocol::replica::ProposalReason;
    use ultrakv_wire::NodeId;

    use super::*;

    #[test]
    fn repeated_pending_proposal_is_queued_once() {
        let member = |node| Incarnation {
            node: NodeId::from_u128(node),
            boot: BootId::from_u128(1),
        };
        let proposal = |epoch| Proposal {
            epoch: Epoch(epoch),
            in_sync: vec![member(1), member(2)],
            why: ProposalReason::Add(member(2)),
        };
        let proposals = SlotProposals::default();
        let queued = [(7, 1), (7, 1), (8, 1), (7, 2), (7, 2)]
            .map(|(slot, epoch)| proposals.propose_slot(slot, proposal(epoch), Urgency::Later));
        assert_eq!(queued, [true, false, true, true, false]);
        assert_eq!(proposals.take().len(), 2, "the latest of each slot");
        assert!(
            proposals.propose_slot(7, proposal(2), Urgency::Later),
            "brought, and asked again"
        );
    }

    fn claim(slot: u16) -> Command {
        Command::SlotClaim(SlotClaim {
            slot,
            epoch: Epoch(0),
            member: Incarnation {
                node: NodeId::from_u128(1),
                boot: BootId::from_u128(1),
            },
        })
    }

    #[tokio::test]
    async fn batching_waits_until_a_proposal_is_urgent() {
        let (proposals, clock) = (SlotProposals::default(), Clock::machine());
        // Queues commands in order, and returns whether the batch is still waiting after the last. No time passes for the runtime
        // meanwhile.
        let wait = |queued: &[Urgency]| {
            let mut gathering = pin!(proposals.gather(&clock));
            let mut is_over = false;
            for (slot, haste) in (0..).zip(queued) {
                proposals.put(slot, claim(slot), *haste);
                is_over = gathering.as_mut().now_or_never().is_some();
            }
            proposals.take();
            !is_over
        };
        assert!(!wait(&[Urgency::Now]));
        assert!(wait(&[Urgency::Soon]) && wait(&[Urgency::Later]));
        assert!(wait(&[Urgency::Later, Urgency::Soon, Urgency::Later]));
        assert!(!wait(&[Urgency::Later, Urgency::Now]));
        assert!(!wait(&[Urgency::Soon, Urgency::Soon, Urgency::Now]));
        // The wait ends by itself.
        for haste in [Urgency::Soon, Urgency::Later] {
            proposals.put(1, claim(1), haste);
            proposals.gather(&clock).await;
        }
    }

    #[test]
    fn commands_beyond_a_chunk_follow_without_delay() {
        let proposals = SlotProposals::default();
        for slot in 0..600 {
            proposals.put(slot, claim(slot), Urgency::Later);
        }
        assert_eq!(proposals.take().len(), CHUNK);
        assert_eq!(proposals.waiting.lock().haste, Urgency::Now);
        assert_eq!(proposals.take().len(), 600 - CHUNK);
        assert_eq!(proposals.waiting.lock().haste, Urgency::Later);
    }
}
