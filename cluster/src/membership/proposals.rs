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
    Command, DirectoryBatch, Done, Outcome, SlotChange, SlotClaim,
};
use ultrakv_cluster_protocol::replica::{Haste, Proposal};
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::Incarnation;

use crate::block::{RecordSink, SinkError};
use crate::entry::{Proposer, ticks};
use crate::membership::worker::Failed;

/// Slots whose questions wait: as many as there are, since each has one at most.
const CHUNK: usize = 512;
/// The time for having one chunk agreed on. Whoever asked asks again long before.
const PROPOSE_WITHIN: Duration = Duration::from_secs(2);
/// The time for having a batch of the directory agreed on.
const RECORD_WITHIN: Duration = Duration::from_secs(5);
/// How long somebody who waits does so for the company of others: as long as all shards of a node take to have a turn.
const COMPANY: Duration = Duration::from_millis(10);
/// Between two tries while nobody leads.
const REST: Duration = Duration::from_millis(20);

/// The questions about slots that wait.
#[derive(Default)]
struct Waiting {
    /// The latest of each slot.
    commands: BTreeMap<u16, Command>,
    /// Of the one that is in the greatest hurry.
    haste: Haste,
}

/// The way of questions about slots to the leader.
#[derive(Default)]
pub(crate) struct SlotProposals {
    waiting: Mutex<Waiting>,
    /// Something waits.
    news: Notify,
    /// Something waits that is in more of a hurry than all before.
    hurry: Notify,
}

impl fmt::Debug for SlotProposals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotProposals")
            .field("waiting", &self.waiting.lock().commands.len())
            .finish_non_exhaustive()
    }
}

/// How long what waits may go on waiting for company; none when it may not.
const fn rest(haste: Haste, now: UnixMs) -> Option<Duration> {
    match haste {
        Haste::Now => None,
        Haste::Soon => Some(COMPANY),
        Haste::Later => Some(ticks::rest(now)),
    }
}

impl SlotProposals {
    /// Whether the same question does not wait already: whoever asks again before it was brought to the leader asked once.
    fn put(&self, slot: u16, command: Command, haste: Haste) -> bool {
        let (is_new, is_in_a_hurry) = {
            let mut waiting = self.waiting.lock();
            let is_new = waiting.commands.get(&slot) != Some(&command);
            waiting.commands.insert(slot, command);
            let haste = haste.max(waiting.haste);
            let former = std::mem::replace(&mut waiting.haste, haste);
            (is_new, haste > former)
        };
        self.news.notify_one();
        if is_in_a_hurry {
            self.hurry.notify_one();
        }
        is_new
    }

    /// Waits for as long as everybody can who asked.
    async fn gather(&self, clock: &Clock) {
        loop {
            let haste = self.waiting.lock().haste;
            let Some(rest) = rest(haste, clock.unix()) else {
                return;
            };
            if tokio::time::timeout(rest, self.hurry.notified())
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
        // What is left of them has waited as long.
        let is_over = waiting.commands.is_empty();
        waiting.haste = if is_over { Haste::Later } else { Haste::Now };
        if !is_over {
            self.news.notify_one();
        }
        taken
    }

    /// Brings what waits to the leader, one chunk after the other.
    pub(crate) async fn run(&self, consensus: &Consensus) -> Failed {
        loop {
            self.news.notified().await;
            self.gather(consensus.clock()).await;
            let commands = self.take();
            if commands.is_empty() {
                continue;
            }
            let deadline = consensus.clock().deadline(PROPOSE_WITHIN);
            if let Err(error) = consensus.propose(commands, deadline).await {
                tracing::debug!(%error, "failed to commit slot changes; they will be proposed again");
                tokio::time::sleep(REST).await;
            }
        }
    }
}

impl Proposer for SlotProposals {
    fn propose_slot(&self, slot: u16, proposal: Proposal, haste: Haste) -> bool {
        let change = SlotChange::of(slot, &proposal);
        self.put(slot, Command::SlotChange(change), haste)
    }

    fn claim_slot(&self, slot: u16, epoch: Epoch, member: Incarnation) {
        let claim = SlotClaim {
            slot,
            epoch,
            member,
        };
        self.put(slot, Command::SlotClaim(claim), Haste::Now);
    }

    fn restore_slot(&self, slot: u16, epoch: Epoch, member: Incarnation) {
        let claim = SlotClaim {
            slot,
            epoch,
            member,
        };
        self.put(slot, Command::SlotRestore(claim), Haste::Now);
    }
}

/// Has batches of the directory agreed on.
#[derive(Clone)]
pub(crate) struct Records(pub(crate) Consensus);

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Records")
    }
}

impl RecordSink for Records {
    fn propose(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        let consensus = self.0.clone();
        async move {
            let failed = |reason: String| SinkError { reason };
            let deadline = consensus.clock().deadline(RECORD_WITHIN);
            let command = Command::Directory(DirectoryBatch(batch));
            let outcomes = consensus.propose(vec![command], deadline).await;
            match outcomes.map_err(|error| failed(error.to_string()))?.pop() {
                Some(Outcome::Applied(Done::Directory(applied))) => Ok(applied),
                other => Err(failed(format!("{other:?}"))),
            }
        }
        .boxed()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.0.changes()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use ultrakv_actors::BootId;
    use ultrakv_cluster_protocol::replica::Why;
    use ultrakv_wire::NodeId;

    use super::*;

    #[test]
    fn a_question_that_waits_is_one_however_often_it_is_asked() {
        let member = |node| Incarnation {
            node: NodeId::from_u128(node),
            boot: BootId::from_u128(1),
        };
        let proposal = |epoch| Proposal {
            epoch: Epoch(epoch),
            in_sync: vec![member(1), member(2)],
            why: Why::Add(member(2)),
        };
        let proposals = SlotProposals::default();
        let asked = [(7, 1), (7, 1), (8, 1), (7, 2), (7, 2)]
            .map(|(slot, epoch)| proposals.propose_slot(slot, proposal(epoch), Haste::Later));
        assert_eq!(asked, [true, false, true, true, false]);
        assert_eq!(proposals.take().len(), 2, "the latest of each slot");
        assert!(
            proposals.propose_slot(7, proposal(2), Haste::Later),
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
    async fn company_is_waited_for_until_somebody_is_in_a_hurry() {
        let (proposals, clock) = (SlotProposals::default(), Clock::machine());
        // Whether all that ask one after the other still wait after the last. No time passes for the runtime meanwhile.
        let wait = |asked: &[Haste]| {
            let mut gathering = pin!(proposals.gather(&clock));
            let mut is_over = false;
            for (slot, haste) in (0..).zip(asked) {
                proposals.put(slot, claim(slot), *haste);
                is_over = gathering.as_mut().now_or_never().is_some();
            }
            proposals.take();
            !is_over
        };
        assert!(!wait(&[Haste::Now]));
        assert!(wait(&[Haste::Soon]) && wait(&[Haste::Later]));
        assert!(wait(&[Haste::Later, Haste::Soon, Haste::Later]));
        assert!(!wait(&[Haste::Later, Haste::Now]));
        assert!(!wait(&[Haste::Soon, Haste::Soon, Haste::Now]));
        // It ends by itself.
        for haste in [Haste::Soon, Haste::Later] {
            proposals.put(1, claim(1), haste);
            proposals.gather(&clock).await;
        }
    }

    #[test]
    fn what_does_not_fit_is_brought_at_once_after_the_rest() {
        let proposals = SlotProposals::default();
        for slot in 0..600 {
            proposals.put(slot, claim(slot), Haste::Later);
        }
        assert_eq!(proposals.take().len(), CHUNK);
        assert_eq!(proposals.waiting.lock().haste, Haste::Now);
        assert_eq!(proposals.take().len(), 600 - CHUNK);
        assert_eq!(proposals.waiting.lock().haste, Haste::Later);
    }
}
