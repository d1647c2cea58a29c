//! The state of one shard incarnation: its state machine, its memory, and the execution of effects.
//!
//! Everything here runs in one step of the shard, so it never waits. It never touches a payload.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use ultrakv_cache::{
    ArenaId, Budget, Effect, Event, Extents, Fit, Lent, ListPage, Now, PageRange, Shard,
    ShardConfig, Ticket,
};

use super::ahead::Ahead;
use super::arenas::{Arenas, ShardQuotas};
use super::budget::less_residue;
use super::lease::LentBlock;
use super::message::{BlockPage, ShardMsg};
use super::meters::Meters;
use super::port::{Incarnation, ShardPort};
use super::report::{PolicyReport, ShardReport};
use super::share::{BLOCK_SHARD, Published};
use super::timed::TimedLeases;
use super::writes::Writes;
use crate::device::{Pages, Region, TierError};
use crate::eviction::EvictionPort;
use crate::extension::{ExtensionContext, ExtensionFactory, ShardExtension};
use crate::gpu::GpuTier;
use crate::memory_folder::Phase;
use crate::prefetch::PrefetchPort;
use crate::{BlockWatcher, Disk, MemoryFolder, RequestError};

/// Interval of the shard extension's fast ticks. The extension waits for responses from other nodes, which take a few hundred
/// microseconds, and retransmits no sooner than after two intervals.
const EXTENSION_TICK: Duration = Duration::from_millis(10);

/// The id of the pool from which all domains take their pages. Arenas are numbered from 1.
const POOL: ArenaId = ArenaId(0);

/// The shared resources that every incarnation of a shard receives. They outlive all incarnations.
#[derive(Clone)]
pub(crate) struct ShardLink {
    pub(crate) port: Arc<ShardPort>,
    /// All shards of the node.
    pub(crate) shards: Arc<[Arc<ShardPort>]>,
    pub(crate) arenas: Arc<Arenas>,
    pub(crate) eviction: Arc<EvictionPort>,
    pub(crate) prefetch: Arc<PrefetchPort>,
    pub(crate) watcher: Option<Arc<dyn BlockWatcher>>,
    pub(crate) disk: Option<Disk>,
    /// Takes the place of the block shard's device.
    pub(crate) folder: Option<MemoryFolder>,
    pub(crate) gpus: Arc<GpuTier>,
    /// The factory of shard extensions, once one is installed.
    pub(crate) extensions: Arc<OnceLock<Arc<dyn ExtensionFactory>>>,
}

impl ShardLink {
    pub(super) fn block_shard(&self) -> &ShardPort {
        self.shards.get(BLOCK_SHARD).unwrap_or(&self.port)
    }
}

/// The state of one shard incarnation.
pub(crate) struct ShardState {
    pub(super) link: ShardLink,
    pub(super) incarnation: Arc<Incarnation>,
    pub(super) shard: Shard,
    /// The shard's effective limits: the configured ones, minus what readers hold from earlier incarnations.
    pub(super) budget: Budget,
    /// The shard's last requested limits if they were fully applied; `None` while something prevents that.
    settled: Option<Budget>,
    /// The number of blocks stored when the shard's limits were last lowered.
    stored_when_cut: Option<u64>,
    pub(super) meters: Meters,
    pub(super) timed: TimedLeases,
    pub(super) writes: Writes,
    pub(super) ahead: Ahead,
    /// When a device began to pin the pool, if one has.
    pub(super) pinned_since: Option<Now>,
    /// Set during an eviction step, to suppress pressure notifications. Otherwise a shard with nothing to evict would keep the
    /// eviction actor in an endless loop.
    pub(super) is_evicting: bool,
    /// Set while a tick of the shard extension is pending.
    pub(super) is_ticking: bool,
    /// Set during a shard step, and so left set by a panic. The shard's state is not used again after that.
    pub(super) is_in_step: bool,
    /// Set from the first block that the memory folder restores to the last.
    pub(super) is_restoring: bool,
    /// Set once the memory folder is sealed for the next run.
    pub(super) is_sealed: bool,
    /// Set while the memory folder's files cannot be resized.
    pub(super) is_folder_stuck: bool,
    extension: Option<Box<dyn ShardExtension>>,
    /// The node's quotas. The state machine has this shard's part of them.
    pub(super) quotas: Arc<ShardQuotas>,
    pub(super) published: Published,
    /// The memory of all domains' blocks, mapped at the first write.
    pub(super) pool: Option<Arc<Region>>,
    effects: Vec<Effect>,
    last_ticket: u64,
    // Dropped after the pool is retired, in this order: callers are notified of the end, and then the next incarnation may start.
    _end: watch::Sender<()>,
    _memory: OwnedMutexGuard<()>,
}

impl ShardState {
    pub(super) fn new(
        link: ShardLink,
        incarnation: Arc<Incarnation>,
        end: watch::Sender<()>,
        memory: OwnedMutexGuard<()>,
    ) -> Self {
        let plan = link.port.plan.config;
        let settings = link.port.settings();
        let budget = less_residue(settings.budget, link.port.residue_bytes());
        if let Some(watcher) = &link.watcher {
            watcher.began(link.port.index, incarnation.boot_id);
        }
        let meters = Meters::new(link.port.index, link.port.device.tier());
        // An arena keeps its full size, since the budget grows back as old readers leave.
        let mut shard = Shard::new(ShardConfig {
            budget,
            policy: settings.policy,
            ..plan
        });
        shard.share_pool(POOL);
        if let Some(folder) = &link.folder {
            folder.set_stopped_shard(None);
            shard.set_memory_fixed();
        }
        shard.set_arena_parts(u8::try_from(link.gpus.numa_nodes.len()).unwrap_or(1));
        Self {
            incarnation,
            shard,
            budget,
            settled: Some(budget),
            stored_when_cut: None,
            meters,
            timed: TimedLeases::new(),
            writes: Writes::default(),
            ahead: Ahead::default(),
            pinned_since: None,
            is_evicting: false,
            is_ticking: false,
            is_in_step: true,
            is_restoring: false,
            is_sealed: link.folder.as_ref().is_some_and(MemoryFolder::is_saved),
            is_folder_stuck: false,
            extension: None,
            quotas: Arc::default(),
            published: Published::default(),
            pool: None,
            effects: Vec::new(),
            last_ticket: 0,
            link,
            _end: end,
            _memory: memory,
        }
    }

    /// Feeds a request event to the cache state machine, applies all effects, and returns the response.
    ///
    /// # Panics
    /// If the state machine violates its contract by not responding. The supervisor then restarts the shard, and the
    /// caller gets `Stopped`.
    pub(super) fn call(&mut self, event: impl FnOnce(Ticket) -> Event) -> Effect {
        self.last_ticket += 1;
        let response = self.feed(event(Ticket(self.last_ticket)));
        response.unwrap_or_else(|| unreachable!("a question to the shard was not answered"))
    }

    /// Feeds an event to the cache state machine, applies its effects, and returns the response effect, if any.
    pub(super) fn feed(&mut self, event: Event) -> Option<Effect> {
        self.refresh_quotas();
        self.handle_event(event)
    }

    /// Applies what has changed since the last event: the quotas, and the entries of other shards.
    pub(super) fn refresh_quotas(&mut self) {
        let changed = &self.link.port.are_shares_stale;
        let is_stale = changed.load(Ordering::Relaxed) && changed.swap(false, Ordering::SeqCst);
        let new_quotas = self.link.arenas.new_quotas(&self.quotas);
        let are_quotas_new = new_quotas.is_some();
        match new_quotas {
            Some(quotas) => self.quotas = quotas,
            None if is_stale => {}
            None => return,
        }
        self.follow_other_shards();
        self.handle_event(Event::Quotas {
            quotas: self.quotas_left(),
        });
        self.publish_entries(are_quotas_new);
    }

    fn handle_event(&mut self, event: Event) -> Option<Effect> {
        if matches!(
            event,
            Event::Reserve { .. } | Event::Purge { .. } | Event::Tick
        ) {
            self.follow_pins();
        }
        let now = self.link.port.clock.now();
        self.run(|shard, effects| shard.handle(event, now, effects))
    }

    /// Runs a step of the cache state machine, applies its effects, and returns the response effect, if any.
    pub(super) fn run(
        &mut self,
        step: impl FnOnce(&mut Shard, &mut Vec<Effect>),
    ) -> Option<Effect> {
        let mut effects = std::mem::take(&mut self.effects);
        step(&mut self.shard, &mut effects);
        // Before the watcher is notified that the blocks left this shard.
        self.lend_demoted();
        self.apply_effects(effects)
    }

    /// Runs a step of the shard extension, creating the extension first if a factory is installed. Returns whether it has more
    /// work; its next step is then queued behind the messages in the mailbox.
    pub(super) fn step_extension(
        &mut self,
        step: impl FnOnce(&mut dyn ShardExtension, &mut ExtensionContext<'_>),
    ) -> bool {
        self.refresh_quotas();
        let shard = self.link.port.index;
        let incarnation = self.incarnation.boot_id;
        if self.extension.is_none() {
            let factory = self.link.extensions.get();
            self.extension = factory.map(|factory| factory.begin(shard, incarnation));
        }
        let Some(extension) = &mut self.extension else {
            return false;
        };
        let mut effects = std::mem::take(&mut self.effects);
        let mut context = ExtensionContext {
            now: self.link.port.clock.now(),
            shard,
            boot: incarnation,
            entries: self.shard.entries(&mut effects),
        };
        step(&mut **extension, &mut context);
        if extension.is_restless() && !self.is_ticking {
            self.is_ticking = true;
            self.incarnation
                .send_after(EXTENSION_TICK, || ShardMsg::ExtensionTick);
        }
        let has_more_work = extension.goes_on();
        if has_more_work {
            self.incarnation.wake_extension();
        }
        self.apply_effects(effects);
        self.publish_entries(false);
        has_more_work
    }

    /// Applies effects in order, and returns the response effect, if any.
    fn apply_effects(&mut self, mut effects: Vec<Effect>) -> Option<Effect> {
        let mut response = None;
        for effect in effects.drain(..) {
            match effect {
                Effect::Discard { pages, .. } => self.discard(pages),
                Effect::ArenaClosed { .. } => self.close_pool(),
                Effect::Pressure { .. } => self.signal_pressure(),
                Effect::Appeared { key, run, codec } => {
                    let index = self.link.port.index;
                    match &self.link.watcher {
                        Some(watcher) if self.shard.is_inside_chain(&key) => {
                            watcher.continued(index, &key, &run, codec);
                        }
                        Some(watcher) => watcher.appeared(index, &key, &run, codec),
                        None => {}
                    }
                }
                // Reported as a listing: the block was already present and has a new encoding.
                Effect::Recast { key, slot, codec } => {
                    if let Some(watcher) = &self.link.watcher {
                        watcher.listed(self.link.port.index, &key, slot, codec);
                    }
                }
                Effect::Vanished { key, slot } => {
                    self.link.prefetch.vanished(&key);
                    if let Some(watcher) = &self.link.watcher {
                        watcher.vanished(self.link.port.index, &key, slot);
                    }
                }
                Effect::Matched { .. }
                | Effect::Lent { .. }
                | Effect::Reserved { .. }
                | Effect::Stored { .. }
                | Effect::Known { .. }
                | Effect::NotAdmitted { .. }
                | Effect::Refused { .. }
                | Effect::Pinned { .. }
                | Effect::Removed { .. }
                | Effect::Purged { .. }
                | Effect::Evicted { .. }
                | Effect::Listed { .. }
                | Effect::Scattered { .. }
                | Effect::Resized { .. }
                | Effect::Adopted { .. } => response = Some(effect),
            }
        }
        self.effects = effects;
        response
    }

    pub(super) fn discard(&self, pages: PageRange) {
        let Some(pool) = &self.pool else {
            return;
        };
        let kept_bytes = self.shard.pinned_part_bytes().unwrap_or(0);
        self.stop_pinning_beyond_limit();
        if let Err(error) = pool.discard_beyond(pages.first..pages.end(), kept_bytes) {
            self.link
                .port
                .tier_failed("failed to release pages", &error);
        }
    }

    /// Discards about `bytes` of the free pages, or all of them. Returns the bytes that are left to discard.
    pub(super) fn discard_free(&mut self, bytes: Option<u64>) -> Result<u64, RequestError> {
        if !self.attach_folder() {
            return Err(RequestError::Busy);
        }
        if let Some(folder) = self
            .link
            .folder
            .as_ref()
            .filter(|it| it.phase() == Phase::Released)
        {
            folder.retire(self.pool());
            return Ok(0);
        }
        self.release_leases();
        self.run(|shard, effects| match bytes {
            Some(bytes) => shard.release_free_pages(bytes, effects),
            None => shard.discard_free_pages(effects),
        });
        let stats = self.shard.stats();
        Ok(stats.resident_bytes + stats.usage.entry_bytes - stats.usage.bytes)
    }

    fn close_pool(&mut self) {
        self.ahead = Ahead::default();
        if let Some(pool) = self.pool.take() {
            match self.link.folder {
                Some(_) => pool.close(),
                None => pool.retire(),
            }
            self.link.port.track_residue(&pool);
        }
    }

    /// Notifies the eviction actor of pressure, unless a notification is pending.
    fn signal_pressure(&self) {
        if !self.is_evicting {
            self.link.eviction.check_again(&self.link.port);
        }
    }

    /// Returns the memory of a shard that has blocks.
    ///
    /// # Panics
    /// If it was never mapped, which means that the state machine lent pages that it had not reserved.
    pub(super) fn pool(&self) -> &Arc<Region> {
        let pool = self.pool.as_ref();
        pool.unwrap_or_else(|| unreachable!("the pool was never opened"))
    }

    /// Returns the shard's memory, mapping it if necessary.
    pub(super) fn open_pool(&mut self) -> Result<Arc<Region>, TierError> {
        if let Some(pool) = &self.pool {
            return Ok(Arc::clone(pool));
        }
        let port = &self.link.port;
        let label = format!("shard-{}", port.index);
        let config = &port.plan.config;
        let nodes = &self.link.gpus.numa_nodes;
        let parts = (0..nodes.len().max(1)).map(|_| port.device.open(&label, config.arena_bytes));
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        for (memory, node) in parts.iter().zip(nodes) {
            memory.prefer_numa_node(*node);
        }
        let region = Arc::new(Region::new(parts, config.page_bytes));
        self.pool = Some(Arc::clone(&region));
        Ok(region)
    }

    /// Wraps a leased block for a reader, or releases it if it is not in the reader's arena.
    pub(super) fn lend(&self, lent: Lent, reader: ArenaId) -> Option<LentBlock> {
        if lent.arena != reader {
            self.incarnation.release(lent.lease);
            return None;
        }
        Some(LentBlock::new(
            lent,
            Arc::clone(self.pool()),
            Arc::clone(&self.incarnation),
        ))
    }

    /// Reports one page of blocks to the watcher within this step, so that no later notification can overtake them.
    pub(super) fn announce(&mut self, from: u32, blocks_max: u32) -> BlockPage {
        let page = self.list(from, blocks_max);
        if let Some(watcher) = &self.link.watcher {
            for block in &page.blocks {
                watcher.listed(self.link.port.index, &block.key, block.slot, block.codec);
            }
        }
        page
    }

    /// Lists up to `blocks_max` blocks, starting at cursor `from`.
    ///
    /// # Panics
    /// As [`ShardState::call`].
    pub(super) fn list(&mut self, from: u32, blocks_max: u32) -> BlockPage {
        let effect = self.call(|ticket| Event::List {
            ticket,
            page: ListPage { from, blocks_max },
        });
        let Effect::Listed { blocks, next, .. } = effect else {
            unreachable!("{effect:?} is no list of blocks")
        };
        BlockPage {
            boot: self.incarnation.boot_id,
            blocks,
            next,
        }
    }

    /// Applies the configured limits, minus what other shards and readers of earlier incarnations hold. If they cannot be met now,
    /// a later call may succeed.
    ///
    /// # Panics
    /// As [`ShardState::call`].
    pub(super) fn settle_budget(&mut self) -> Fit {
        let fit = self.apply_budget();
        self.pin_for_gpus();
        fit
    }

    fn apply_budget(&mut self) -> Fit {
        self.follow_other_shards();
        let budget = self.budget_left(self.link.port.settings().budget);
        let budget = self.demote_from_spare(self.raise_for_restore(budget));
        if self.settled == Some(budget) {
            self.link
                .port
                .is_pinned_over
                .store(false, Ordering::Relaxed);
            self.publish_entries(true);
            return Fit::Whole;
        }
        let effect = self.call(|ticket| Event::Resize { ticket, budget });
        let Effect::Resized { fit, .. } = effect else {
            unreachable!("{effect:?} says nothing of limits")
        };
        self.settled = (fit == Fit::Whole).then_some(budget);
        let stats = self.shard.stats();
        let tokens = |budget: &Budget| budget.tokens_max.unwrap_or(u64::MAX);
        if budget.bytes_max < self.budget.bytes_max || tokens(&budget) < tokens(&self.budget) {
            self.stored_when_cut = Some(stats.stored);
        }
        self.budget = stats.budget;
        let is_pinned_over = &self.link.port.is_pinned_over;
        is_pinned_over.store(fit == Fit::Pinned, Ordering::Relaxed);
        self.publish_entries(true);
        fit
    }

    /// Whether to keep headroom for writers. After the limits are lowered, none is kept until the next write, so that no more is
    /// evicted than necessary.
    pub(super) fn wants_headroom(&self) -> bool {
        self.stored_when_cut != Some(self.shard.stats().stored)
    }

    /// Switches to the configured policy, and returns the number of blocks handed to it.
    ///
    /// # Panics
    /// As [`ShardState::call`].
    pub(super) fn adopt(&mut self) -> u64 {
        let policy = self.link.port.settings().policy;
        match self.call(|ticket| Event::Adopt { ticket, policy }) {
            Effect::Adopted { blocks, .. } => blocks,
            effect => unreachable!("{effect:?} says nothing of a policy"),
        }
    }

    pub(super) fn report(&self) -> ShardReport {
        let port = &self.link.port;
        let memory = self
            .pool
            .as_ref()
            .and_then(|pool| pool.resident_bytes().ok());
        ShardReport {
            shard: port.index,
            tier: port.device.tier(),
            boot_id: self.incarnation.boot_id,
            budget: self.budget_reported(),
            stats: self.shard.stats(),
            memory_bytes: memory.unwrap_or(0),
            claimed_bytes: self.pool.as_ref().map_or(0, |pool| pool.claimed_bytes()),
            permits_used: port.gate.used(),
        }
    }
}

impl ShardState {
    /// Returns the policy's statistics and up to `next_max` of its next victims.
    pub(super) fn policy(&self, next_max: usize) -> PolicyReport {
        PolicyReport {
            report: self.report(),
            policy: self.link.port.settings().policy,
            figures: self.shard.policy_figures(),
            next: self.shard.outlook(next_max),
        }
    }
}

impl Drop for ShardState {
    /// Closes the shard extension's inbox and releases all pages except those being read, however the incarnation ends. A memory folder
    /// keeps its pages instead, and gets the tables unless a panic may have damaged them.
    fn drop(&mut self) {
        self.incarnation.close_inbox();
        self.close_pool();
        if !self.is_in_step
            && let Some(folder) = self.link.folder.as_ref()
        {
            let empty = Shard::new(self.link.port.plan.config);
            folder.set_stopped_shard(Some(std::mem::replace(&mut self.shard, empty)));
        }
    }
}

/// Converts the cache's extents to the page ranges of a claim.
pub(super) fn pages(extents: &Extents) -> Pages {
    let ranges = extents.as_slice().iter();
    ranges.map(|range| range.first..range.end()).collect()
}
