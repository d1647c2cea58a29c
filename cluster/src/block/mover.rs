//! The block mover: moves, repairs and drains this node's blocks. Page by page, it compares them with their target nodes and with
//! their other holders, which the directory lists or a probe finds. It only copies blocks and never drops one.
//!
//! Each node handles the blocks that it holds, since only a holder has their full keys and bytes. If the directory lists several
//! holders, the first by target order and id makes the copy. No progress is stored: a restarted mover finds the remaining work,
//! wherever it was stopped.
//!
//! - **Moves**: if the first target of a named block's slot lacks it, it gets a copy. The old copy stays until it is evicted.
//!   While that target is away, no other node replaces it, until it counts as lost. Chains do not move with slots.
//! - **Repair**: if a block has fewer live holders than the configured copies, further targets get one. A node that is down
//!   counts as a holder for a while, since most come back. All blocks are repaired, not only hot ones, because the copy count is
//!   a guarantee and future reads are unknown. With one copy configured, there is nothing to repair.
//! - **Drain**: every block is handed once to a node that stays in the cluster, which may then evict it.
//!
//! A chain is copied whole: a block goes to the nodes that have its parent, behind any ancestors that those lack.
//!
//! Blocks that are only on disk are cold, and copying them would push out warmer ones again and again. Only a drain copies them,
//! once, and only with `persistence.drain`.

mod plan;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::watch;
use ultrakv_actors::clock::{Clock, Now};
use ultrakv_actors::{
    BlockPut, CacheHandle, ChildSpec, Disk, DomainTag, LeasedBlock, RequestError,
};
use ultrakv_base::to_u64;
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, Listed, TTL_ADMITTED};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Limits;

use super::drain::Drain;
use super::environment::{BlockArenas, BlockLayout, DirectorySource, NodeAvailability};
use super::feed::BlockReports;
use super::local::{LocalWriter, WriteTerms};
use super::message::{Code, NAMES_MAX};
use super::options::BlockOptions;
use super::progress::Progress;
use super::send::Sender;
use super::serve::domain_of;
use super::shortfall::Shortfall;
use super::telemetry;
use crate::throttle::Throttle;

/// Blocks checked per step. Their lookups take some tens of microseconds, and a drain stops within one step.
const PAGE_BLOCKS: u32 = 64;
/// Frames that are sent at once, each on its own connection. Their blocks stay leased meanwhile.
const FRAMES_IN_FLIGHT: usize = 2;
/// The timeout for listing a page, and for sending one frame.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before repeating a round that left blocks uncopied.
const RETRY_MS: u64 = 1_000;
/// The delay before a drain that copied everything checks that the directory lists the copies.
const CONFIRM_MS: u64 = 50;

/// The dependencies of a [`BlockMover`].
pub(super) struct MoverParts {
    pub(super) me: NodeId,
    pub(super) cache: CacheHandle,
    pub(super) clock: Clock,
    pub(super) directory: DirectorySource,
    pub(super) reports: Arc<BlockReports>,
    pub(super) layout: Arc<dyn BlockLayout>,
    pub(super) arenas: Arc<dyn BlockArenas>,
    pub(super) local: LocalWriter,
    pub(super) sender: Sender,
    pub(super) throttle: Arc<Throttle>,
    pub(super) options: BlockOptions,
}

/// The block mover and its actor. Clones share the same state.
#[derive(Clone)]
pub(crate) struct BlockMover {
    inner: Arc<Inner>,
}

struct Inner {
    parts: MoverParts,
    round: Mutex<Round>,
    progress: watch::Sender<Progress>,
}

/// The state of the block mover's current round over all local blocks, and the conditions that start the next one.
#[derive(Debug, Default)]
struct Round {
    /// The round's position: the shard, and the cursor of its next page if there is one; `None` between rounds.
    at: Option<(usize, Option<u32>)>,
    /// Planned copies, parents first. They are removed only once sent, so that a mover that restarts meanwhile misses none.
    planned: VecDeque<(NodeId, Listed)>,
    /// The layout's revision when the block mover's last round started.
    seen: Option<u64>,
    retry_at: Option<Now>,
    down_since: BTreeMap<NodeId, Now>,
    /// Nodes that counted as lost when the block mover's last round started.
    lost: BTreeSet<NodeId>,
    /// Whether the block mover's current round started after the drain was requested.
    is_for_drain: bool,
    /// Blocks that the block mover's current round had to copy, excluding those that no node accepted.
    copied: u64,
    /// Blocks that no node accepted in the block mover's current round, for lack of capacity or because they were already held or handed
    /// over.
    unwanted: u64,
    drain: Drain,
    /// The resources that receivers lacked in the block mover's current round.
    lacks: Shortfall,
    /// When the rate limit allows the next transfer.
    ready_at: Now,
    began_at: Now,
}

/// Returns the milliseconds that `bytes` take at the given rate.
fn transfer_ms(bytes: u64, bytes_per_s: u64) -> u64 {
    let ms = u128::from(bytes) * 1_000 / u128::from(bytes_per_s.max(1));
    u64::try_from(ms).unwrap_or(u64::MAX)
}

/// A block to be copied to a node.
struct Copy {
    tag: DomainTag,
    arena: ArenaId,
    address: BlockAddress,
    listed: Listed,
}

/// The results of copying one page's blocks to other nodes.
#[derive(Default)]
struct CopyResults {
    /// The bytes of blocks that were sent to other nodes.
    sent_bytes: u64,
    /// Blocks that a node declined, and would decline again.
    unwanted: BTreeSet<BlockKey>,
    /// Blocks whose copy had any outcome other than being declined by the receiving node.
    others: BTreeSet<BlockKey>,
    /// The blocks in `others` that a receiving node already had.
    known: BTreeSet<BlockKey>,
    /// The copies that were stored, each as the receiving node and the block's key.
    taken: Vec<(NodeId, BlockKey)>,
    lacks: Shortfall,
}

impl CopyResults {
    /// Returns the number of blocks that every node declined.
    fn unwanted(&self) -> u64 {
        let unwanted = self.unwanted.difference(&self.others);
        to_u64(unwanted.count())
    }
}

/// The cluster state against which the block mover checks a page of blocks.
struct View {
    is_draining: bool,
    lost: BTreeSet<NodeId>,
}

impl BlockMover {
    pub(super) fn new(parts: MoverParts) -> Self {
        Self {
            inner: Arc::new(Inner {
                parts,
                round: Mutex::default(),
                progress: watch::Sender::new(Progress::default()),
            }),
        }
    }

    /// Returns the mover's actor as a supervisor child.
    #[must_use]
    pub(crate) fn child(&self) -> ChildSpec {
        let actor = self.clone();
        ChildSpec::actor("mover", "RepairActor", move |_| (actor.clone(), ()))
    }

    /// Starts or stops handing over the blocks that no other node has.
    ///
    /// Completed copies remain, and a restarted drain continues from there.
    pub(crate) fn drain(&self, is_wanted: bool) {
        let mut round = self.inner.round.lock();
        if self.inner.progress.borrow().is_draining == is_wanted {
            return;
        }
        // A round that started in the other mode is not valid for this one.
        round.at = None;
        round.seen = None;
        round.drain = Drain::default();
        drop(round);
        self.inner.progress.send_modify(|progress| {
            progress.is_draining = is_wanted;
            progress.is_drained = false;
        });
    }

    /// Sends a chain of this node's blocks to a member, as far as both can, at the drain's rate.
    pub(crate) async fn send_chain(&self, node: NodeId, keys: &[BlockKey]) {
        let inner = &self.inner;
        let mut copies = Vec::new();
        for key in keys {
            let found = inner.describe(Some(*key)).await.ok().flatten();
            copies.extend(found.and_then(|(listed, _)| inner.copy_of(listed)));
        }
        for frame in inner.frames(copies) {
            // In ticks, since the drain may end or get another limit.
            while self.progress().is_draining
                && let Some(wait) = inner.wait()
            {
                let tick = Duration::from_millis(inner.parts.options.move_tick_ms);
                tokio::time::sleep(wait.min(tick)).await;
            }
            let results = Mutex::default();
            inner.send_frame(node, frame, &results).await;
            let results = results.into_inner();
            inner.charge(results.sent_bytes);
            if results.taken.len() + results.known.len() < results.others.len() {
                return;
            }
        }
    }

    /// Returns the block mover's current progress.
    #[must_use]
    pub(crate) fn progress(&self) -> Progress {
        *self.inner.progress.borrow()
    }

    /// Returns a receiver that is notified of every change in progress.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn changes(&self) -> watch::Receiver<Progress> {
        self.inner.progress.subscribe()
    }
}

impl Inner {
    /// Accounts for `bytes` that were just sent. A job's rate limit replaces the node's own.
    fn charge(&self, bytes: u64) {
        let throttle = &self.parts.throttle;
        let now = self.parts.clock.now();
        throttle.sent(bytes, now);
        let own_ms = transfer_ms(bytes, self.parts.options.move_bytes_per_s);
        let mut round = self.round.lock();
        round.ready_at = if throttle.is_limited() {
            now
        } else {
            round.ready_at.max(now).add_ms(own_ms)
        };
    }

    /// The time until the rate limit allows the next transfer, unless it does now.
    fn wait(&self) -> Option<Duration> {
        let now = self.parts.clock.now();
        let own_ms = self.round.lock().ready_at.0.saturating_sub(now.0);
        let wait_ms = own_ms.max(self.parts.throttle.wait_ms(now));
        (wait_ms > 0).then(|| Duration::from_millis(wait_ms))
    }

    /// Starts a round if one is due, and returns whether a round is in progress.
    async fn ensure_round(&self) -> bool {
        let parts = &self.parts;
        let now = parts.clock.now();
        let revision = *parts.layout.changes().borrow();
        {
            let mut round = self.round.lock();
            if round.at.is_some() {
                return true;
            }
            let lost = self.lost(&mut round, now);
            let is_due = round.seen != Some(revision)
                || round.lost != lost
                || round.retry_at.is_some_and(|at| at <= now)
                || now.0.saturating_sub(round.began_at.0) >= parts.options.move_rescan_ms;
            if !is_due {
                return false;
            }
            round.lost = lost;
        }
        let deadline = parts.clock.deadline(STEP_TIMEOUT);
        let Ok(stats) = parts.cache.stats(deadline).await else {
            return false;
        };
        let mut round = self.round.lock();
        let is_draining = self.progress.borrow().is_draining;
        let with_other_tiers = is_draining && !round.drain.is_copied;
        let disk = self.drained_disk().map(|disk| disk.report().blocks);
        let blocks = stats.iter().map(|shard| shard.blocks_visible);
        let gpus = parts.cache.gpu_report().devices;
        let others = gpus.iter().map(|gpu| gpu.blocks).chain(disk);
        let total_blocks = blocks.chain(others.filter(|_| with_other_tiers)).sum();
        round.seen = Some(revision);
        round.retry_at = None;
        round.at = Some((0, Some(0)));
        round.planned.clear();
        let boots = |node| (!self.is_unavailable(node)).then(|| parts.layout.shard_boots(node));
        round.drain.forget(boots);
        if !is_draining {
            round.drain = Drain::default();
        }
        round.began_at = now;
        round.is_for_drain = is_draining;
        round.copied = 0;
        round.unwanted = 0;
        round.lacks = Shortfall::default();
        drop(round);
        self.progress.send_modify(|progress| {
            progress.is_running = true;
            progress.done_blocks = 0;
            progress.left_blocks = 0;
            progress.stranded_blocks = 0;
            progress.total_blocks = total_blocks;
        });
        true
    }

    fn drained_disk(&self) -> Option<&Disk> {
        self.parts.cache.disk().filter(|disk| disk.moves_in_drain())
    }

    fn is_unavailable(&self, node: NodeId) -> bool {
        let availability = self.parts.layout.standing(node);
        matches!(
            availability,
            NodeAvailability::Down | NodeAvailability::Starting
        )
    }

    /// Returns the nodes that have been down for so long that their copies no longer count.
    fn lost(&self, round: &mut Round, now: Now) -> BTreeSet<NodeId> {
        let after_ms = self.parts.options.repair_after_ms;
        let layout = &self.parts.layout;
        let is_down = |node: &NodeId| layout.is_down(*node);
        round.down_since.retain(|node, _| is_down(node));
        let directory = (self.parts.directory)();
        for node in directory.nodes() {
            if is_down(&node) {
                round.down_since.entry(node).or_insert(now);
            }
        }
        let long = |since: &Now| now.0.saturating_sub(since.0) >= after_ms;
        let lost = round.down_since.iter().filter(|(_, since)| long(since));
        lost.map(|(node, _)| *node).collect()
    }

    /// Processes one page of the local blocks. Returns the delay before the next one, or `None` at the end of the round.
    async fn step(&self) -> Option<Duration> {
        let (shard, from) = self.round.lock().at?;
        if let Some(wait) = self.wait() {
            return Some(wait);
        }
        let is_draining = self.progress.borrow().is_draining;
        let lost = self.round.lock().lost.clone();
        let view = View { is_draining, lost };
        let mut checked = 0;
        let mut next = from;
        let is_planned = !self.round.lock().planned.is_empty();
        if !is_planned && let Some(from) = from {
            let Some(planned) = self.plan_page(shard, from, &view).await else {
                return Some(Duration::from_millis(self.parts.options.move_tick_ms));
            };
            (checked, next) = planned;
        }
        let (copies, bytes) = self.send_planned().await;
        self.progress
            .send_modify(|progress| progress.done_blocks += checked);
        let progress = *self.progress.borrow();
        telemetry::set_gauge(
            telemetry::MOVE_LEFT,
            progress.total_blocks.saturating_sub(progress.done_blocks),
        );

        // Always charge the bytes, even if the round ends here: the next round then waits.
        self.charge(bytes);
        let mut round = self.round.lock();
        let now = self.parts.clock.now();
        // A drain was started or stopped meanwhile, so the round restarts.
        round.at.filter(|at| *at == (shard, from))?;
        let copies = copies.min(round.planned.len());
        round.planned.drain(..copies);
        round.at = if next.is_some() || !round.planned.is_empty() {
            Some((shard, next))
        } else {
            let with_other_tiers = round.is_for_drain && !round.drain.is_copied;
            let part = self.parts.cache.next_part(shard, with_other_tiers);
            // The disk comes last, and has the number after the last shard's.
            let is_wanted =
                |part: &usize| *part != self.parts.cache.shards() || self.drained_disk().is_some();
            part.filter(is_wanted).map(|part| (part, Some(0)))
        };
        if round.at.is_none() {
            self.end(&mut round, now);
            return None;
        }
        Some(Duration::from_millis(
            round.ready_at.0.saturating_sub(now.0),
        ))
    }

    /// Plans the copies of one page of a shard's blocks. Returns how many blocks it had and where the list goes on; none while the shard is
    /// too busy.
    async fn plan_page(&self, shard: usize, from: u32, view: &View) -> Option<(u64, Option<u32>)> {
        let cache = &self.parts.cache;
        let deadline = self.parts.clock.deadline(STEP_TIMEOUT);
        let planned = async {
            let page = cache
                .list_blocks(shard, from, PAGE_BLOCKS, deadline)
                .await?;
            let checked = to_u64(page.blocks.len());
            Ok((self.plan(page.blocks, view).await?, checked, page.next))
        };
        match planned.await {
            Ok((plan, checked, next)) => {
                self.fail(plan.stuck);
                self.progress
                    .send_modify(|progress| progress.stranded_blocks += plan.stranded);
                let mut round = self.round.lock();
                round.unwanted += plan.unlisted;
                round.planned = plan.copies.into();
                Some((checked, next))
            }
            Err(RequestError::Busy | RequestError::Deadline) => None,
            // A restarting shard has no blocks. The next round checks its new incarnation.
            Err(RequestError::Stopped) => {
                self.fail(1);
                Some((0, None))
            }
        }
    }

    fn end(&self, round: &mut Round, now: Now) {
        let is_for_drain = round.is_for_drain;
        let copied = round.copied;
        // Trust a refusal only after a second round: a node that has just joined may not know the block's domain yet.
        let is_confirmed = round.unwanted == 0 || round.drain.had_unwanted;
        let mut left = 0;
        self.progress.send_modify(|progress| {
            progress.rounds += 1;
            progress.is_running = false;
            left = progress.left_blocks;
            progress.lacks = round.lacks;
            // Reads keep copying blocks to this node, so a round without any copy may never occur.
            let is_over = left == 0 && is_confirmed && (copied == 0 || round.drain.is_copied);
            progress.is_drained = is_for_drain && progress.is_draining && is_over;
        });
        round.drain.had_unwanted = is_for_drain && round.unwanted > 0;
        round.drain.is_copied |= is_for_drain && left == 0 && is_confirmed;
        if left > 0 || is_for_drain && !is_confirmed {
            round.retry_at = Some(now.add_ms(RETRY_MS));
        } else if is_for_drain && copied > 0 && !self.progress.borrow().is_drained {
            // The copies count only once the directory lists them.
            round.retry_at = Some(now.add_ms(CONFIRM_MS));
        }
    }

    /// Sends the next planned copies, and returns their number and the bytes sent.
    async fn send_planned(&self) -> (usize, u64) {
        let next: Vec<(NodeId, Listed)> = {
            let round = self.round.lock();
            round
                .planned
                .iter()
                .zip(0..PAGE_BLOCKS)
                .map(|(copy, _)| *copy)
                .collect()
        };
        // A block follows its parent in one sequence of frames. Other chains begin a new sequence after each frame's worth of bytes.
        let mut sequences: BTreeMap<(NodeId, DomainTag, u64), Vec<Copy>> = BTreeMap::new();
        let mut keys = BTreeMap::new();
        let mut bytes = 0;
        for &(node, listed) in &next {
            if let Some(copy) = self.copy_of(listed) {
                let number = listed.parent.and_then(|parent| keys.get(&parent).copied());
                let number = number.unwrap_or(bytes / self.parts.options.frame_bytes_max.max(1));
                let number = *keys.entry(listed.key).or_insert(number);
                sequences
                    .entry((node, copy.tag, number))
                    .or_default()
                    .push(copy);
                bytes += listed.payload_bytes;
            }
        }
        let copied = to_u64(keys.len());
        let results = &Mutex::default();
        let sent = stream::iter(sequences).for_each_concurrent(
            FRAMES_IN_FLIGHT,
            |((node, ..), copies)| async move {
                for frame in self.frames(copies) {
                    self.send_frame(node, frame, results).await;
                }
            },
        );
        sent.await;
        let results = std::mem::take(&mut *results.lock());
        let unwanted = results.unwanted();
        self.progress
            .send_modify(|progress| progress.stranded_blocks += unwanted);
        let mut round = self.round.lock();
        // A full directory never lists the receiver's copy. Treat `Known` like a refusal, which is trusted the second time.
        let known = to_u64(results.known.len());
        round.copied += copied - unwanted - known;
        round.unwanted += unwanted + known;
        round.lacks.add(results.lacks);
        for (node, key) in results.taken {
            let boots = || self.parts.layout.shard_boots(node);
            round.drain.record(node, key, boots);
        }
        drop(round);
        (next.len(), results.sent_bytes)
    }

    /// Prepares a block for sending; `None` if it cannot be sent.
    fn copy_of(&self, listed: Listed) -> Option<Copy> {
        if listed.payload_bytes > u64::from(Limits::BULK.payload_bytes_max) {
            return None;
        }
        Some(Copy {
            tag: self.parts.arenas.tag(listed.arena)?,
            arena: listed.arena,
            address: BlockAddress {
                key: listed.key,
                run: listed.run?,
            },
            listed,
        })
    }

    fn fail(&self, blocks: u64) {
        if blocks > 0 {
            self.progress
                .send_modify(|progress| progress.left_blocks += blocks);
        }
    }

    /// Splits copies into frames.
    fn frames(&self, copies: Vec<Copy>) -> Vec<Vec<Copy>> {
        let options = &self.parts.options;
        let mut frames: Vec<Vec<Copy>> = Vec::new();
        let mut bytes = u64::MAX;
        for copy in copies {
            let more = bytes.saturating_add(copy.listed.payload_bytes);
            let frame_blocks_max = options.frame_blocks_max.clamp(1, NAMES_MAX);
            match frames.last_mut() {
                Some(frame)
                    if more <= options.frame_bytes_max && frame.len() < frame_blocks_max =>
                {
                    bytes = more;
                    frame.push(copy);
                }
                _ => {
                    bytes = copy.listed.payload_bytes;
                    frames.push(vec![copy]);
                }
            }
        }
        frames
    }

    fn put_of(&self, copy: &Copy, block: LeasedBlock) -> BlockPut {
        let cache = &self.parts.cache;
        let admitted = cache.is_retained(&copy.address.key).then_some(TTL_ADMITTED);
        BlockPut {
            address: copy.address,
            parent: copy.listed.parent,
            depth: copy.listed.depth.into(),
            header: block.header,
            payload: block.payload,
            pin: cache.pin_of_copy(&copy.listed),
            ttl_ms: block.ttl_ms.or(admitted),
        }
    }

    /// Sends one frame to a node, and records the result of each block.
    async fn send_frame(&self, node: NodeId, frame: Vec<Copy>, results: &Mutex<CopyResults>) {
        let parts = &self.parts;
        let Some((tag, arena)) = frame.first().map(|copy| (copy.tag, copy.arena)) else {
            return;
        };
        let deadline = parts.clock.deadline(STEP_TIMEOUT);
        let addresses: Vec<_> = frame.iter().map(|copy| copy.address).collect();
        let domain = domain_of(tag, arena);
        let terms = WriteTerms::for_copy(parts.local.begin_copy(), deadline);
        let is_current = !parts.layout.is_catching_up();
        let blocks = parts.cache.peek(&domain, &addresses, deadline).await;
        let Some(blocks) = blocks.ok().filter(|_| is_current) else {
            self.fail(to_u64(frame.len()));
            let keys = frame.iter().map(|copy| copy.address.key);
            results.lock().others.extend(keys);
            return;
        };
        // Blocks that were evicted meanwhile need no copy.
        let puts = frame.iter().zip(blocks);
        let puts = puts.filter_map(|(copy, block)| Some(self.put_of(copy, block?)));
        let puts: Vec<BlockPut> = puts.collect();
        let sent = parts.sender.send(node, &domain, &puts, terms).await;
        let mut results = results.lock();
        // Declined blocks were still sent, and count against the rate limit.
        if !matches!(&sent, Err(error) if error.is_unsent()) {
            let payloads = puts.iter().map(|put| put.header.payload_bytes);
            results.sent_bytes += payloads.sum::<u64>();
        }
        let codes = sent.unwrap_or_else(|error| {
            tracing::debug!(%error, "blocks were not moved");
            vec![Code::Unsure; puts.len()]
        });
        let mut moved = 0;
        let mut bytes = 0;
        let mut failed = 0;
        for (put, code) in puts.iter().zip(codes) {
            let key = put.address.key;
            match code {
                Code::Done => {
                    results.taken.push((node, key));
                    moved += 1;
                    bytes += put.header.payload_bytes;
                }
                Code::Known => {
                    results.known.insert(key);
                }
                // The receiver's cache will not accept the block later either, so a retry would only resend it.
                // A name that is deleted again and again must not hold up a drain.
                Code::NotAdmitted | Code::TooLarge | Code::Deleted => {
                    results.unwanted.insert(key);
                    continue;
                }
                _ => {
                    failed += 1;
                    results.lacks.record(code);
                }
            }
            results.others.insert(key);
        }
        telemetry::count(telemetry::MOVED, moved);
        telemetry::count(telemetry::MOVED_BYTES, bytes);
        self.progress.send_modify(|progress| {
            progress.moved_blocks += moved;
            progress.moved_bytes += bytes;
            progress.left_blocks += failed;
        });
    }
}

/// The mover actor's message, which it sends to itself, one at a time.
#[derive(Debug)]
pub(crate) enum MoverMsg {
    /// Makes the block mover start a round over all blocks if one is due, or continue the current one.
    Turn,
}

impl ractor::Message for MoverMsg {}

impl Actor for BlockMover {
    type Msg = MoverMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<MoverMsg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        myself.send_message(MoverMsg::Turn)?;
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<MoverMsg>,
        MoverMsg::Turn: MoverMsg,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let tick = Duration::from_millis(self.inner.parts.options.move_tick_ms.max(1));
        let wait = if self.inner.ensure_round().await {
            self.inner.step().await.unwrap_or(Duration::ZERO)
        } else {
            tick
        };
        // Split long waits, so that drain requests are noticed.
        myself.send_after(wait.min(tick), || MoverMsg::Turn);
        Ok(())
    }
}

impl fmt::Debug for BlockMover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockMover")
            .field("progress", &self.progress())
            .finish_non_exhaustive()
    }
}
