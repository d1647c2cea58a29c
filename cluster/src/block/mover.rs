//! The block mover: moves, repairs and drains this node's blocks. Page by page, it compares them with their target nodes and with
//! the holders in the directory. It only copies blocks and never drops one.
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
//! once.

mod plan;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::watch;
use ultrakv_actors::clock::{Clock, Now};
use ultrakv_actors::{BlockPut, CacheHandle, ChildSpec, DomainTag, RequestError};
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, Listed};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Limits;

use super::drain::Drain;
use super::environment::{BlockArenas, BlockLayout, DirectorySource, Standing};
use super::message::{Code, NAMES_MAX};
use super::options::BlockOptions;
use super::progress::Progress;
use super::serve::domain_of;
use super::shortfall::Lacks;
use super::telemetry;
use super::write::Writer;
use crate::throttle::Throttle;

/// Blocks looked at in one turn: their lookups are some tens of microseconds, and a drain stops within one.
const PAGE_BLOCKS: u32 = 64;
/// Time for a page, and for bringing one frame.
const STEP: Duration = Duration::from_secs(10);
/// Time before a round that left something behind is made again.
const AGAIN_MS: u64 = 1_000;
/// Time before a drain that brought everything away looks whether the directory lists it.
const CONFIRM_MS: u64 = 50;

/// What a mover is made of.
pub(super) struct MoverParts {
    pub(super) me: NodeId,
    pub(super) cache: CacheHandle,
    pub(super) clock: Clock,
    pub(super) directory: DirectorySource,
    pub(super) layout: Arc<dyn BlockLayout>,
    pub(super) arenas: Arc<dyn BlockArenas>,
    pub(super) writer: Writer,
    pub(super) throttle: Arc<Throttle>,
    pub(super) options: BlockOptions,
}

/// The mover, and the actor that drives it; clones are the same one.
#[derive(Clone)]
pub struct BlockMover {
    inner: Arc<Inner>,
}

struct Inner {
    parts: MoverParts,
    round: Mutex<Round>,
    progress: watch::Sender<Progress>,
}

/// The round under way, and what begins the next one.
#[derive(Debug, Default)]
struct Round {
    /// The shard and its next page, if there is one; none between rounds.
    at: Option<(usize, Option<u32>)>,
    /// Copies that are planned, parents first. They stay until they were sent, so that a mover that dies meanwhile misses none.
    planned: VecDeque<(NodeId, Listed)>,
    /// What the layout said at the last beginning.
    seen: Option<u64>,
    again_at: Option<Now>,
    down_since: BTreeMap<NodeId, Now>,
    /// Nodes that were down long enough when the last round began.
    lost: BTreeSet<NodeId>,
    /// Whether this round began after the order to drain.
    is_for_drain: bool,
    /// Blocks that this round had to copy, without those that nobody took.
    copied: u64,
    /// Blocks that nobody took in this round, for want of room or since they were there or were taken before.
    unwanted: u64,
    drain: Drain,
    /// What others lacked in this round.
    lacks: Lacks,
    /// When what was sent is paid for by time, and more may be.
    ready_at: Now,
    began_at: Now,
}

/// How long so many bytes take at a rate.
fn time_of(bytes: u64, bytes_per_s: u64) -> u64 {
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
    /// Bytes that were sent.
    sent_bytes: u64,
    /// Blocks that a node did not take, and will not take if it is asked again.
    unwanted: BTreeSet<BlockKey>,
    /// Blocks of which some node said anything else.
    others: BTreeSet<BlockKey>,
    /// Of these, those that a node had already.
    known: BTreeSet<BlockKey>,
    /// Copies that were stored, and where.
    taken: Vec<(NodeId, BlockKey)>,
    lacks: Lacks,
}

impl CopyResults {
    /// Blocks that nobody took.
    fn unwanted(&self) -> u64 {
        let unwanted = self.unwanted.difference(&self.others);
        u64::try_from(unwanted.count()).unwrap_or(0)
    }
}

/// What a page is looked at with.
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

    /// The actor that drives this, as a child of a supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        let actor = self.clone();
        ChildSpec::actor("mover", "RepairActor", move |_| (actor.clone(), ()))
    }

    /// Begins to empty this node of blocks that nobody else has, or ends that.
    ///
    /// What was copied stays copied, and a drain that is begun again goes on from there.
    pub fn drain(&self, is_wanted: bool) {
        let mut round = self.inner.round.lock();
        if self.inner.progress.borrow().is_draining == is_wanted {
            return;
        }
        // A round that began for another end proves nothing.
        round.at = None;
        round.seen = None;
        round.drain = Drain::default();
        drop(round);
        self.inner.progress.send_modify(|progress| {
            progress.is_draining = is_wanted;
            progress.is_drained = false;
        });
    }

    /// How far it is.
    #[must_use]
    pub fn progress(&self) -> Progress {
        *self.inner.progress.borrow()
    }

    /// Told of every change of its progress.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Progress> {
        self.inner.progress.subscribe()
    }
}

impl Inner {
    /// When so many bytes are paid for that were sent just now. A job's limit takes the place of the node's own.
    fn ready_at(&self, bytes: u64, now: Now) -> Now {
        let throttle = &self.parts.throttle;
        throttle.sent(bytes, now);
        if throttle.is_limited() {
            return now;
        }
        now.add_ms(time_of(bytes, self.parts.options.move_bytes_per_s))
    }

    /// Begins a round if there is a reason; tells whether one is under way.
    async fn is_under_way(&self) -> bool {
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
                || round.again_at.is_some_and(|at| at <= now)
                || now.0.saturating_sub(round.began_at.0) >= parts.options.move_rescan_ms;
            if !is_due {
                return false;
            }
            round.lost = lost;
        }
        let deadline = parts.clock.deadline(STEP);
        let Ok(stats) = parts.cache.stats(deadline).await else {
            return false;
        };
        let mut round = self.round.lock();
        let is_draining = self.progress.borrow().is_draining;
        let with_other_tiers = is_draining && !round.drain.is_copied;
        let disk = parts.cache.disk().map(|disk| disk.report().blocks);
        let blocks = stats.iter().map(|shard| shard.blocks_visible);
        let gpus = parts.cache.gpu_report().devices;
        let others = gpus.iter().map(|gpu| gpu.blocks).chain(disk);
        let total_blocks = blocks.chain(others.filter(|_| with_other_tiers)).sum();
        round.seen = Some(revision);
        round.again_at = None;
        round.at = Some((0, Some(0)));
        round.planned.clear();
        let boots = |node| (!self.is_away(node)).then(|| parts.layout.shard_boots(node));
        round.drain.forget(boots);
        if !is_draining {
            round.drain = Drain::default();
        }
        round.began_at = now;
        round.is_for_drain = is_draining;
        (round.copied, round.unwanted) = (0, 0);
        round.lacks = Lacks::default();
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

    fn is_away(&self, node: NodeId) -> bool {
        let standing = self.parts.layout.standing(node);
        matches!(standing, Standing::Down | Standing::Starting)
    }

    /// Nodes that have been down for so long that their copies count no more.
    fn lost(&self, round: &mut Round, now: Now) -> BTreeSet<NodeId> {
        let after_ms = self.parts.options.repair_after_ms;
        let layout = &self.parts.layout;
        let is_down = |node: &NodeId| layout.standing(*node) == Standing::Down;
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

    /// One page; gives how long to wait for the next one, none at the end of the round.
    async fn turn(&self) -> Option<Duration> {
        let now = self.parts.clock.now();
        let (at, ready_at) = {
            let round = self.round.lock();
            (round.at, round.ready_at)
        };
        let (shard, from) = at?;
        let own_ms = ready_at.0.saturating_sub(now.0);
        let wait_ms = own_ms.max(self.parts.throttle.wait_ms(now));
        if wait_ms > 0 {
            return Some(Duration::from_millis(wait_ms));
        }
        let is_draining = self.progress.borrow().is_draining;
        let lost = self.round.lock().lost.clone();
        let view = View { is_draining, lost };
        let (mut looked, mut next) = (0, from);
        let is_planned = !self.round.lock().planned.is_empty();
        if let Some(from) = from.filter(|_| !is_planned) {
            let Some(planned) = self.plan_page(shard, from, &view).await else {
                return Some(Duration::from_millis(self.parts.options.move_tick_ms));
            };
            (looked, next) = planned;
        }
        let (copies, bytes) = self.send_planned().await;
        self.progress
            .send_modify(|progress| progress.done_blocks += looked);
        let progress = *self.progress.borrow();
        telemetry::show(
            telemetry::MOVE_LEFT,
            progress.total_blocks.saturating_sub(progress.done_blocks),
        );

        let mut round = self.round.lock();
        let now = self.parts.clock.now();
        // Paid for in any case: by the round that follows where this one ends.
        round.ready_at = self.ready_at(bytes, now);
        // An order came in between: the round begins again.
        round.at.filter(|at| *at == (shard, from))?;
        let copies = copies.min(round.planned.len());
        round.planned.drain(..copies);
        round.at = if next.is_some() || !round.planned.is_empty() {
            Some((shard, next))
        } else {
            let with_other_tiers = round.is_for_drain && !round.drain.is_copied;
            let part = self.parts.cache.next_part(shard, with_other_tiers);
            part.map(|part| (part, Some(0)))
        };
        if round.at.is_none() {
            self.end(&mut round, now);
            return None;
        }
        Some(Duration::from_millis(
            round.ready_at.0.saturating_sub(now.0),
        ))
    }

    /// Plans the copies of one page. Returns how many blocks it had and where the list goes on; none while the shard is too busy.
    async fn plan_page(&self, shard: usize, from: u32, view: &View) -> Option<(u64, Option<u32>)> {
        let (cache, deadline) = (&self.parts.cache, self.parts.clock.deadline(STEP));
        let planned = async {
            let page = cache
                .list_blocks(shard, from, PAGE_BLOCKS, deadline)
                .await?;
            let looked = u64::try_from(page.blocks.len()).unwrap_or(0);
            Ok((self.plan(page.blocks, view).await?, looked, page.next))
        };
        match planned.await {
            Ok((plan, looked, next)) => {
                self.fail(plan.stuck);
                self.progress
                    .send_modify(|progress| progress.stranded_blocks += plan.stranded);
                let mut round = self.round.lock();
                round.unwanted += plan.unlisted;
                round.planned = plan.copies.into();
                Some((looked, next))
            }
            Err(RequestError::Busy | RequestError::Deadline) => None,
            // A shard that is being restarted has nothing; its next life is looked at by the next round.
            Err(RequestError::Stopped) => {
                self.fail(1);
                Some((0, None))
            }
        }
    }

    fn end(&self, round: &mut Round, now: Now) {
        let (is_for_drain, copied) = (round.is_for_drain, round.copied);
        // Asked once more before it is believed: a node that has just come may not know whose a block is.
        let is_sure = round.unwanted == 0 || round.drain.had_unwanted;
        let mut left = 0;
        self.progress.send_modify(|progress| {
            progress.rounds += 1;
            progress.is_running = false;
            left = progress.left_blocks;
            progress.lacks = round.lacks;
            // Reads keep bringing blocks here, so a round without any copy may never come.
            let is_over = left == 0 && is_sure && (copied == 0 || round.drain.is_copied);
            progress.is_drained = is_for_drain && progress.is_draining && is_over;
        });
        round.drain.had_unwanted = is_for_drain && round.unwanted > 0;
        round.drain.is_copied |= is_for_drain && left == 0 && is_sure;
        if left > 0 || is_for_drain && !is_sure {
            round.again_at = Some(now.add_ms(AGAIN_MS));
        } else if is_for_drain && copied > 0 && !self.progress.borrow().is_drained {
            // What was brought counts when the directory says so too.
            round.again_at = Some(now.add_ms(CONFIRM_MS));
        }
    }

    /// Sends the next planned copies; gives how many they were, and the bytes sent.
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
        let mut copies: BTreeMap<(NodeId, DomainTag), Vec<Copy>> = BTreeMap::new();
        let mut keys = BTreeSet::new();
        for &(node, listed) in &next {
            if let Some(copy) = self.copy_of(listed) {
                keys.insert(listed.key);
                copies.entry((node, copy.tag)).or_default().push(copy);
            }
        }
        let copied = u64::try_from(keys.len()).unwrap_or(0);
        let mut fates = CopyResults::default();
        for ((node, _), copies) in copies {
            for frame in self.frames(copies) {
                self.bring(node, frame, &mut fates).await;
            }
        }
        let unwanted = fates.unwanted();
        self.progress
            .send_modify(|progress| progress.stranded_blocks += unwanted);
        let mut round = self.round.lock();
        // A directory that is full never lists what the other side has: that is believed as a refusal is, the second time.
        let known = u64::try_from(fates.known.len()).unwrap_or(0);
        round.copied += copied - unwanted - known;
        round.unwanted += unwanted + known;
        round.lacks.add(fates.lacks);
        for (node, key) in fates.taken {
            let boots = || self.parts.layout.shard_boots(node);
            round.drain.note(node, key, boots);
        }
        drop(round);
        (next.len(), fates.sent_bytes)
    }

    /// A block as it is sent; none if it cannot be.
    fn copy_of(&self, listed: Listed) -> Option<Copy> {
        let fits = listed.payload_bytes <= u64::from(Limits::BULK.payload_bytes_max);
        Some(Copy {
            tag: self.parts.arenas.tag(listed.arena).filter(|_| fits)?,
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

    /// Cuts copies into frames.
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

    /// Brings one frame to a node, and notes what became of its blocks.
    async fn bring(&self, node: NodeId, frame: Vec<Copy>, fates: &mut CopyResults) {
        let parts = &self.parts;
        let Some((tag, arena)) = frame.first().map(|copy| (copy.tag, copy.arena)) else {
            return;
        };
        let deadline = parts.clock.deadline(STEP);
        let addresses: Vec<_> = frame.iter().map(|copy| copy.address).collect();
        let domain = domain_of(tag, arena);
        let Ok(blocks) = parts.cache.peek(&domain, &addresses, deadline).await else {
            self.fail(u64::try_from(frame.len()).unwrap_or(0));
            let keys = frame.iter().map(|copy| copy.address.key);
            fates.others.extend(keys);
            return;
        };
        // What was evicted meanwhile needs no copy.
        let puts = frame.iter().zip(blocks).filter_map(|(copy, block)| {
            let block = block?;
            Some(BlockPut {
                address: copy.address,
                parent: copy.listed.parent,
                depth: copy.listed.depth.into(),
                header: block.header,
                payload: block.payload,
                pin: copy.listed.pin,
                ttl_ms: block.ttl_ms,
            })
        });
        let puts: Vec<BlockPut> = puts.collect();
        let sent = parts
            .writer
            .send(node, &domain, &puts, false, deadline)
            .await;
        // What a node did not keep was sent all the same, and counts against what may be.
        if !matches!(&sent, Err(error) if error.is_unsent()) {
            let payloads = puts.iter().map(|put| put.header.payload_bytes);
            fates.sent_bytes += payloads.sum::<u64>();
        }
        let codes = sent.unwrap_or_else(|error| {
            tracing::debug!(%error, "blocks were not moved");
            vec![Code::Unsure; puts.len()]
        });
        let (mut moved, mut bytes, mut failed) = (0, 0, 0);
        for (put, code) in puts.iter().zip(codes) {
            let key = put.address.key;
            match code {
                Code::Done => {
                    fates.taken.push((node, key));
                    moved += 1;
                    bytes += put.header.payload_bytes;
                }
                Code::Known => {
                    fates.known.insert(key);
                }
                // Its cache has no place for it and will have none: to ask again and again would only send it again and again.
                Code::NotAdmitted | Code::TooLarge => {
                    fates.unwanted.insert(key);
                    continue;
                }
                _ => {
                    failed += 1;
                    fates.lacks.note(code);
                }
            }
            fates.others.insert(key);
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

/// What the actor is told: one message at a time, by itself.
#[derive(Debug)]
pub enum MoverMsg {
    /// Look whether something must move, or go on.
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
        let wait = if self.inner.is_under_way().await {
            self.inner.turn().await.unwrap_or(Duration::ZERO)
        } else {
            tick
        };
        // A long wait is waited in pieces, so that orders are seen.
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
