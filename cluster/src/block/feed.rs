//! Buffers the changes of this node's shards for the directory, with one bounded reporter per shard incarnation. It never blocks
//! a shard.
//!
//! An incarnation's report sections must reach the directory in order, but a batch can be lost or committed twice. Each
//! incarnation therefore has one batch in flight at a time. The batch is kept until its outcome is known, and is resent unchanged
//! if the outcome stays unknown. Batches of different incarnations proceed in parallel.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use ultrakv_actors::clock::Now;
use ultrakv_actors::{BlockWatcher, BootId};
use ultrakv_cache::{BlockKey, Codec};
use ultrakv_cluster_protocol::directory::{
    Applied, BATCH_RECORDS_MAX, BatchBuilder, DirectoryIncarnation, DirectoryKey, Dropped, Form,
    RecordLocation, ReportOutcome, Reporter, Section, Tier,
};
use ultrakv_wire::NodeId;

use super::listed::ListedBlocks;
use super::loads::{Loads, machine_id};
use super::message::ShardMark;
use super::recent::{Copies, RecentWrites};
use super::telemetry;

/// The shard that holds a node's blocks in host memory.
pub(super) const HOST_SHARD: usize = 0;
/// The most sections (directory updates) of one shard incarnation in one batch.
const SECTIONS_MAX: usize = 4;
/// The limit on queued corrections of the directory. Further ones are dropped, since the next reader finds the same error.
const CORRECTIONS_MAX: usize = 4_096;
/// Directory corrections per batch, limited so that reports get most of the space.
const CORRECTIONS_PER_BATCH: usize = 256;
/// The delay before resending a batch whose outcome is unknown, or for whose incarnation the directory had no free number.
const RETRY_MS: u64 = 250;
/// The minimum time between two inventories of one shard, since each writes all its records to the log.
const INVENTORY_MS: u64 = 1_000;
/// Changes taken per section while the lock is held. A shard may wait for that lock, for some tens of microseconds.
const CUT_RECORDS: usize = 256;

/// Wakes the reporting actor when there are changes to report.
pub(super) trait Wake: Send + Sync {
    /// Signals that changes are pending. `full` is set if they fill a batch.
    fn wake(&self, full: bool);
}

/// The changes of this node's shards that are still to be reported to the directory. Pass it to [`ultrakv_actors::NodePlan::watcher`].
pub struct BlockReports {
    /// The reporting state of each host shard, of the disk tier (empty on a node without one), and of each GPU.
    shards: Box<[Mutex<Option<Feed>>]>,
    /// The disk tier's index in `shards`.
    disk: usize,
    /// The shards that hold only entries. They take none of the directory's incarnation numbers.
    without_blocks: Range<usize>,
    pub(super) listed: ListedBlocks,
    tier: Tier,
    waiting_max: usize,
    corrections: Mutex<BTreeMap<(BootId, RecordLocation), u64>>,
    waker: Mutex<Option<Box<dyn Wake>>>,
    /// Set from the first block change until the reporting actor builds a batch, so that the actor is woken only once.
    woken: AtomicBool,
    full: AtomicBool,
    /// Counts, by its clones, the writers that wait for the directory to list their block.
    waiters: Arc<()>,
    /// Where recent stores went, by their first block, until the directory lists them.
    pub(super) announced: Mutex<RecentWrites>,
    /// For the last block of each recent write with several copies: the nodes that got it, and until when the directory may lack them.
    pub(super) copied: Mutex<RecentWrites<Copies>>,
    pub(super) loads: Mutex<Loads>,
}

/// The reporting state of one shard incarnation.
struct Feed {
    boot: BootId,
    reporter: Reporter,
    /// Whether the directory has confirmed that it knows this incarnation.
    opened: bool,
    /// The sections that are in flight or are to be resent.
    outstanding: Option<Outstanding>,
    listing: Option<Listing>,
    inventories: u64,
    inventory_after: Now,
    dropped: Dropped,
}

struct Outstanding {
    sections: Vec<Section>,
    /// When to resend the shard's reports; none while the outcome is awaited.
    retry_at: Option<Now>,
}

/// The progress of an inventory, in which a shard reports all its blocks to the directory again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Listing {
    /// The inventory's number within this incarnation, so that pages of an earlier one are ignored.
    number: u64,
    from: u32,
    /// Whether a requested page of the inventory is still outstanding.
    is_requested: bool,
}

/// An encoded batch, and the incarnation of each of its sections, matching the outcomes in the response.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) incarnations: Vec<BootId>,
}

/// A request for one page of a shard's inventory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageRequest {
    pub(super) shard: usize,
    number: u64,
    pub(super) from: u32,
    pub(super) blocks_max: u32,
}

impl BlockReports {
    /// Creates the buffers for a node with `shards` shards, whose blocks are in `tier`. Each shard may have `waiting_max` pending
    /// changes.
    #[must_use]
    pub fn new(shards: usize, tier: Tier, waiting_max: usize) -> Self {
        Self {
            shards: (0..=shards).map(|_| Mutex::new(None)).collect(),
            disk: shards,
            without_blocks: 0..0,
            listed: ListedBlocks::default(),
            tier,
            waiting_max,
            corrections: Mutex::default(),
            waker: Mutex::new(None),
            woken: AtomicBool::new(false),
            full: AtomicBool::new(false),
            waiters: Arc::default(),
            announced: Mutex::default(),
            copied: Mutex::default(),
            loads: Mutex::default(),
        }
    }

    /// Includes this node's machine id in its load reports from now on, since clients on that machine reach it through shared memory.
    pub(crate) fn set_machine_id(&self) {
        self.loads.lock().machine = machine_id();
    }

    /// Keeps buffers for the shards that hold blocks: the first, the disk tier, and `gpus` GPU shards.
    pub(crate) fn with_gpus(mut self, gpus: usize) -> Self {
        self.shards = (0..=self.disk + gpus).map(|_| Mutex::new(None)).collect();
        self.without_blocks = HOST_SHARD + 1..self.disk;
        self
    }

    /// Makes every shard report its blocks again.
    pub(crate) fn require_inventories(&self) {
        for shard in 0..self.shards.len() {
            self.with(shard, |feed| feed.reporter.require_inventory());
        }
    }

    /// `is_new` says that the shard did not have the block before.
    fn add(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec, is_new: bool) {
        let key = DirectoryKey::of(key);
        let form = self.form(shard, codec);
        self.listed.insert(shard, key);
        self.with(shard, |feed| {
            feed.reporter
                .add(RecordLocation { slot, key }, form, is_new);
        });
    }

    /// Returns whether `boot` is the current incarnation of one of this node's shards.
    #[must_use]
    pub fn is_present(&self, boot: BootId) -> bool {
        let mut feeds = self.shards.iter();
        feeds.any(|feed| feed.lock().as_ref().is_some_and(|feed| feed.boot == boot))
    }

    /// Returns the number of changes that are waiting to be reported.
    #[must_use]
    pub fn waiting(&self) -> usize {
        let waiting = |feed: &Mutex<Option<Feed>>| {
            feed.lock()
                .as_ref()
                .map_or(0, |feed| feed.reporter.waiting())
        };
        self.shards.iter().map(waiting).sum()
    }

    /// Returns the current incarnations and the sequence number of each one's last report. A caller that queries a shard *after*
    /// this and finds a block absent may use the mark to correct the directory: a block that appeared since is in a later report.
    pub(super) fn marks(&self) -> Vec<ShardMark> {
        let feeds = self.shards.iter().filter_map(|feed| {
            feed.lock().as_ref().map(|feed| ShardMark {
                boot: feed.boot,
                sequence: feed.reporter.sequence(),
            })
        });
        feeds.collect()
    }

    /// Queues a correction: a holder no longer has a block that the directory lists.
    pub(super) fn correct(&self, boot: BootId, sequence: u64, location: RecordLocation) {
        let mut corrections = self.corrections.lock();
        if corrections.len() < CORRECTIONS_MAX || corrections.contains_key(&(boot, location)) {
            let known = corrections.entry((boot, location)).or_insert(sequence);
            *known = sequence.max(*known);
        }
        drop(corrections);
        telemetry::count(telemetry::CORRECTIONS, 1);
        self.wake(false);
    }

    /// Reports changes without the batching delay for as long as the returned guard is held.
    pub(super) fn expedite(&self) -> Arc<()> {
        let waiter = Arc::clone(&self.waiters);
        self.wake(true);
        waiter
    }

    pub(super) fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }

    /// Sets the waker, and wakes it at once for changes that are already pending.
    pub(super) fn attach(&self, waker: Box<dyn Wake>) {
        *self.waker.lock() = Some(waker);
        self.woken.store(false, Ordering::SeqCst);
        self.full.store(false, Ordering::SeqCst);
        self.wake(false);
    }

    const fn is_disk(&self, shard: usize) -> bool {
        shard == self.disk
    }

    /// Whether the directory lists what the disk tier held when it was loaded.
    pub(crate) fn is_disk_listed(&self) -> bool {
        let feed = self.shards.get(self.disk).map(Mutex::lock);
        feed.as_deref()
            .and_then(Option::as_ref)
            .is_some_and(|feed| feed.inventories > 0 && feed.is_idle())
    }

    /// Whether the directory has every change so far.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.shards.iter().all(|feed| {
            let feed = feed.lock();
            feed.as_ref().is_none_or(Feed::is_idle)
        })
    }

    /// The form of a shard's block with this codec.
    fn form(&self, shard: usize, codec: Codec) -> Form {
        let tier = if self.is_disk(shard) {
            Tier::Disk
        } else if shard > self.disk {
            Tier::Device
        } else {
            self.tier
        };
        Form::new(tier, codec.code())
            .unwrap_or_else(|| unreachable!("codecs have numbers below 16"))
    }

    fn wake(&self, full: bool) {
        let first = !self.woken.swap(true, Ordering::SeqCst);
        let first_full = full && !self.full.swap(true, Ordering::SeqCst);
        if (first || first_full)
            && let Some(waker) = &*self.waker.lock()
        {
            waker.wake(full);
        }
    }

    fn with(&self, shard: usize, change: impl FnOnce(&mut Feed)) {
        let Some(slot) = self.shards.get(shard) else {
            return;
        };
        let mut slot = slot.lock();
        let Some(feed) = &mut *slot else {
            return;
        };
        change(feed);
        let is_full = feed.reporter.waiting() >= BATCH_RECORDS_MAX;
        let dropped = feed.reporter.dropped();
        let more = dropped.adds + dropped.removals - feed.dropped.adds - feed.dropped.removals;
        feed.dropped = dropped;
        drop(slot);
        telemetry::count(telemetry::REPORTS_DROPPED, more);
        self.wake(is_full);
    }
}

/// Methods for the reporting actor.
impl BlockReports {
    /// Prepares for a new incarnation of the reporting actor. The outcomes of its predecessor's batches are lost, so they are resent.
    pub(super) fn resume(&self, now: Now) {
        for feed in &self.shards {
            if let Some(feed) = &mut *feed.lock() {
                if let Some(outstanding) = &mut feed.outstanding {
                    outstanding.retry_at = Some(now);
                }
                if let Some(listing) = &mut feed.listing {
                    listing.is_requested = false;
                }
            }
        }
    }

    /// Called before the reporting actor builds batches, so that later changes wake it again.
    pub(super) fn rearm(&self) {
        self.woken.store(false, Ordering::SeqCst);
        self.full.store(false, Ordering::SeqCst);
    }

    /// Builds the next batch from every incarnation that has none in flight; `None` if there is nothing to report. `rotation`
    /// rotates which shard comes first.
    pub(super) fn cut(&self, node: NodeId, rotation: usize, now: Now) -> Option<Batch> {
        let mut batch = BatchBuilder::new();
        let mut incarnations = Vec::new();
        // The disk goes first, and the shards wait for it: a demoted block must be listed there before it is removed here.
        let disk = self.disk;
        let others = self.shards.len() - 1;
        let is_blocked = |feed: &Feed| {
            feed.outstanding
                .as_ref()
                .is_some_and(|sent| sent.retry_at.is_none())
                && feed.listing.is_none()
                && feed.reporter.waiting() > 0
        };
        let waits = self
            .shards
            .get(disk)
            .is_some_and(|feed| feed.lock().as_ref().is_some_and(is_blocked));
        let shards = (0..others)
            .filter(|_| !waits)
            .map(|offset| (rotation + offset) % others)
            .map(|shard| shard + usize::from(shard >= disk));
        for shard in [disk].into_iter().chain(shards) {
            let Some(slot) = self.shards.get(shard) else {
                continue;
            };
            let Some(shard_index) = u16::try_from(shard).ok() else {
                continue;
            };
            Self::cut_one(slot, node, shard_index, now, &mut batch, &mut incarnations);
        }
        let mut corrections = self.corrections.lock();
        for _ in 0..CORRECTIONS_PER_BATCH {
            if batch.remaining() == 0 {
                break;
            }
            let Some(((boot, location), sequence)) = corrections.pop_first() else {
                break;
            };
            batch.push(&Section::Correction {
                boot,
                sequence,
                place: location,
            });
        }
        drop(corrections);
        (!batch.is_empty()).then(|| Batch {
            bytes: batch.finish(),
            incarnations,
        })
    }

    fn cut_one(
        slot: &Mutex<Option<Feed>>,
        node: NodeId,
        shard: u16,
        now: Now,
        batch: &mut BatchBuilder,
        incarnations: &mut Vec<BootId>,
    ) {
        let mut slot = slot.lock();
        let Some(feed) = &mut *slot else {
            return;
        };
        let boot = feed.boot;
        if let Some(outstanding) = &mut feed.outstanding {
            let records: usize = outstanding.sections.iter().map(Section::records).sum();
            if outstanding.retry_at.is_none_or(|at| now < at) || records > batch.remaining() {
                return;
            }
            outstanding.retry_at = None;
            for section in &outstanding.sections {
                batch.push(section);
                incarnations.push(boot);
            }
            return;
        }
        let mut sections = Vec::new();
        if !feed.opened {
            sections.push(Section::Open(DirectoryIncarnation { node, shard, boot }));
        }
        if feed.reporter.inventory_due() && feed.listing.is_none() && feed.inventory_after <= now {
            feed.reporter.begin_inventory();
            feed.inventory_after = now.add_ms(INVENTORY_MS);
            feed.inventories += 1;
            feed.listing = Some(Listing {
                number: feed.inventories,
                from: 0,
                is_requested: false,
            });
            telemetry::count(telemetry::INVENTORIES, 1);
        }
        let mut capacity = batch
            .remaining()
            .saturating_sub(sections.iter().map(Section::records).sum());
        if batch.remaining() == 0 {
            return;
        }
        while sections.len() < SECTIONS_MAX
            && let Some(section) = feed.reporter.cut(capacity.min(CUT_RECORDS))
        {
            capacity -= section.records();
            sections.push(section);
        }
        if sections.is_empty() {
            return;
        }
        for section in &sections {
            batch.push(section);
            incarnations.push(boot);
        }
        feed.outstanding = Some(Outstanding {
            sections,
            retry_at: None,
        });
    }

    /// Records the outcome of a batch; `applied` is `None` if it is unknown.
    pub(super) fn settle(&self, incarnations: &[BootId], applied: Option<&Applied>, now: Now) {
        let mut outcomes: BTreeMap<BootId, Vec<ReportOutcome>> = BTreeMap::new();
        for boot in incarnations {
            outcomes.entry(*boot).or_default();
        }
        if let Some(applied) = applied {
            for (boot, outcome) in &applied.outcomes {
                outcomes.entry(*boot).or_default().push(*outcome);
            }
        }
        for slot in &self.shards {
            if let Some(feed) = &mut *slot.lock()
                && let Some(outcomes) = outcomes.get(&feed.boot)
            {
                feed.settle(outcomes, now);
            }
        }
    }

    /// Returns the inventory pages to request now.
    pub(super) fn pages(&self) -> Vec<PageRequest> {
        let mut requests = Vec::new();
        for (shard, slot) in self.shards.iter().enumerate() {
            let mut slot = slot.lock();
            let Some(feed) = &mut *slot else {
                continue;
            };
            // Use half of the free capacity, to leave space for the shard's own changes meanwhile.
            let capacity = feed.reporter.remaining().div_ceil(2);
            let Some(listing) = &mut feed.listing else {
                continue;
            };
            if listing.is_requested || capacity == 0 {
                continue;
            }
            listing.is_requested = true;
            requests.push(PageRequest {
                shard,
                number: listing.number,
                from: listing.from,
                blocks_max: u32::try_from(capacity.min(CUT_RECORDS)).unwrap_or(1),
            });
        }
        requests
    }

    /// Records that a page was reported, with the shard's incarnation and next position. With `None` the shard did not respond, and
    /// the page is requested again.
    pub(super) fn paged(&self, request: PageRequest, response: Option<(BootId, Option<u32>)>) {
        let Some(slot) = self.shards.get(request.shard) else {
            return;
        };
        let mut slot = slot.lock();
        let Some(feed) = &mut *slot else {
            return;
        };
        let Some(listing) = &mut feed.listing else {
            return;
        };
        if listing.number != request.number {
            return;
        }
        listing.is_requested = false;
        match response {
            // A different incarnation, whose feed started empty: ignore the page.
            Some((boot, _)) if boot != feed.boot => {}
            Some((_, Some(next))) => listing.from = next,
            Some((_, None)) => {
                feed.listing = None;
                feed.reporter.end_inventory();
            }
            None => {}
        }
    }

    /// Returns whether changes are pending beyond those in flight, and whether they fill a batch.
    pub(super) fn has_more(&self) -> (bool, bool) {
        let mut any = !self.corrections.lock().is_empty();
        let mut full = false;
        for slot in &self.shards {
            if let Some(feed) = &*slot.lock()
                && feed.outstanding.is_none()
            {
                let waiting = feed.reporter.waiting();
                any |= waiting > 0 || !feed.opened || feed.listing.is_some();
                full |= waiting >= BATCH_RECORDS_MAX.min(SECTIONS_MAX * CUT_RECORDS);
            }
        }
        (any, full)
    }
}

impl Feed {
    fn is_idle(&self) -> bool {
        self.listing.is_none() && self.outstanding.is_none() && self.reporter.waiting() == 0
    }

    fn settle(&mut self, outcomes: &[ReportOutcome], now: Now) {
        let Some(outstanding) = &mut self.outstanding else {
            return;
        };
        let later = Some(now.add_ms(RETRY_MS));
        let is_known = outcomes.len() == outstanding.sections.len();
        if !is_known || outcomes.contains(&ReportOutcome::IncarnationsFull) {
            // Resend unchanged: sections that were already applied are then stale and have no effect.
            outstanding.retry_at = later;
            return;
        }
        self.outstanding = None;
        let is_lost = |outcome: &ReportOutcome| {
            matches!(outcome, ReportOutcome::Gap { .. } | ReportOutcome::Unknown)
        };
        self.opened = !outcomes.contains(&ReportOutcome::Unknown);
        if outcomes.iter().any(is_lost) {
            // An inventory in progress has lost some records, so it restarts.
            self.listing = None;
            self.reporter.require_inventory();
        }
    }
}

impl BlockWatcher for BlockReports {
    fn began(&self, shard: usize, boot_id: BootId) {
        if self.without_blocks.contains(&shard) {
            return;
        }
        self.listed.clear(shard);
        let mut reporter = Reporter::new(boot_id, self.waiting_max);
        if self.is_disk(shard) {
            // Unlike a shard, the disk tier does not start empty.
            reporter.require_inventory();
        }
        if let Some(slot) = self.shards.get(shard) {
            *slot.lock() = Some(Feed {
                boot: boot_id,
                reporter,
                opened: false,
                outstanding: None,
                listing: None,
                inventories: 0,
                inventory_after: Now::default(),
                dropped: Dropped::default(),
            });
        }
        self.wake(false);
    }

    fn appeared(&self, shard: usize, key: &BlockKey, run: &BlockKey, codec: Codec) {
        self.add(shard, key, run.slot(), codec, true);
    }

    fn continued(&self, shard: usize, key: &BlockKey, run: &BlockKey, codec: Codec) {
        if self.listed.is_wanted(key) {
            self.appeared(shard, key, run, codec);
        }
    }

    fn restored(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec) {
        self.add(shard, key, slot, codec, true);
    }

    fn is_listed(&self, key: &BlockKey) -> bool {
        self.listed.is_wanted(key)
    }

    fn vanished(&self, shard: usize, key: &BlockKey, slot: u16) {
        let key = DirectoryKey::of(key);
        if self.listed.remove(shard, key) {
            self.with(shard, |feed| {
                feed.reporter.remove(RecordLocation { slot, key })
            });
        }
    }

    fn listed(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec) {
        // The disk tier reports only the blocks that were listed when it got them.
        if self.is_disk(shard) || self.listed.is_wanted(key) {
            self.add(shard, key, slot, codec, false);
        }
    }
}

impl fmt::Debug for BlockReports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockReports")
            .field("shards", &self.shards.len())
            .finish_non_exhaustive()
    }
}
