//! A forest of runs of retained blocks.
//!
//! A run has one expiry, and stays until it has expired and no other run continues it. A longer prompt renews the runs that it passes
//! and appends one. A run is split where a prompt or a read ends inside it, so there are never more runs than blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::Arc;

use ultrakv_cache::BlockKey;

use super::{RetainError, RetainedPrefix, RetainedPrompt};
use crate::DomainTag;

/// How long blocks are charged while an engine computes and stores them.
pub(super) const RESERVATION_MS: u64 = 60_000;
/// The most unpinned prompts that a run lists. Many end with one run only if their other blocks are on other nodes.
const RUN_PROMPTS_MAX: usize = 256;

pub(super) type RunId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) key: BlockKey,
    pub(crate) bytes: u64,
}

/// The service that pays for new blocks, with its limit and the node's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Account<'a> {
    pub(crate) service: &'a str,
    pub(crate) domain: DomainTag,
    pub(crate) service_bytes_max: u64,
    pub(crate) node_bytes_max: u64,
    pub(crate) node_blocks_max: usize,
}

/// A prompt for which a run is retained.
#[derive(Clone, Debug)]
pub(super) struct Promise {
    pub(super) prompt: Arc<RetainedPrompt>,
    pub(super) is_pinned: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Run {
    /// Never empty. Shared, so that the table is copied quickly when it is saved.
    pub(super) blocks: Arc<[Block]>,
    /// The number of blocks in the run's ancestors.
    pub(super) depth: usize,
    pub(super) parent: Option<RunId>,
    pub(super) children: usize,
    /// The service that is charged.
    pub(super) service: Arc<str>,
    pub(super) domain: DomainTag,
    /// Oldest first.
    pub(super) promises: Vec<Promise>,
    pub(super) used_unix_ms: u64,
    reserved_until_unix_ms: u64,
    /// The run's place in `Table::schedule`. A read may have moved its expiry beyond that.
    due_unix_ms: u64,
}

impl Run {
    pub(super) fn new(blocks: &[Block], service: &str, domain: DomainTag) -> Self {
        Self {
            blocks: blocks.into(),
            depth: 0,
            parent: None,
            children: 0,
            service: service.into(),
            domain,
            promises: Vec::new(),
            used_unix_ms: 0,
            reserved_until_unix_ms: 0,
            due_unix_ms: 0,
        }
    }

    /// The length of the chain that ends with this run.
    pub(super) fn end(&self) -> usize {
        self.depth + self.blocks.len()
    }

    pub(super) fn expiry_of(&self, promise: &Promise) -> u64 {
        if promise.is_pinned {
            u64::MAX
        } else {
            self.used_unix_ms.saturating_add(promise.prompt.ttl_ms)
        }
    }

    fn expiry(&self) -> u64 {
        let promised = self.promises.iter().map(|it| self.expiry_of(it));
        promised.fold(self.reserved_until_unix_ms, u64::max)
    }

    /// Lists a prompt. If it is listed already, it keeps its pin and the longer duration.
    fn promise(&mut self, prompt: &Arc<RetainedPrompt>) {
        let mut promise = match self
            .promises
            .iter()
            .position(|it| it.prompt.id == prompt.id)
        {
            Some(at) => self.promises.remove(at),
            None => Promise {
                prompt: Arc::clone(prompt),
                is_pinned: false,
            },
        };
        if prompt.ttl_ms > promise.prompt.ttl_ms {
            promise.prompt = Arc::clone(prompt);
        }
        self.promises.push(promise);
        // The shortest one does not determine the run's expiry.
        let unpinned = self
            .promises
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.is_pinned);
        if unpinned.clone().count() > RUN_PROMPTS_MAX
            && let Some((shortest, _)) = unpinned.min_by_key(|(_, it)| it.prompt.ttl_ms)
        {
            self.promises.remove(shortest);
        }
    }
}

fn keys_of(blocks: &[Block]) -> Peekable<impl Iterator<Item = BlockKey>> {
    blocks.iter().map(|block| block.key).peekable()
}

fn bytes_of(blocks: &[Block]) -> u64 {
    blocks.iter().map(|block| block.bytes).sum()
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(super) runs: BTreeMap<RunId, Run>,
    /// The run and the depth of each block.
    index: BTreeMap<BlockKey, (RunId, usize)>,
    /// When to check whether each run has expired.
    schedule: BTreeSet<(u64, RunId)>,
    next_id: RunId,
    pub(crate) bytes_by_service: BTreeMap<String, u64>,
    /// Whether the table has changed since it was saved.
    pub(crate) is_changed: bool,
}

impl Table {
    /// The number of blocks.
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    pub(crate) fn contains(&self, key: &BlockKey) -> bool {
        self.index.contains_key(key)
    }

    /// How many of these blocks fit the limits. Those in the table are free.
    pub(crate) fn fitting(&self, account: &Account<'_>, blocks: &[Block]) -> RetainedPrefix {
        let mut service_bytes = self
            .bytes_by_service
            .get(account.service)
            .copied()
            .unwrap_or(0);
        let mut node_bytes: u64 = self.bytes_by_service.values().sum();
        let mut node_blocks = self.len();
        for (at, block) in blocks
            .iter()
            .enumerate()
            .filter(|(_, it)| !self.contains(&it.key))
        {
            service_bytes = service_bytes.saturating_add(block.bytes);
            node_bytes = node_bytes.saturating_add(block.bytes);
            node_blocks += 1;
            if service_bytes > account.service_bytes_max {
                return RetainedPrefix::cut(at, RetainError::Quota);
            }
            if node_bytes > account.node_bytes_max || node_blocks > account.node_blocks_max {
                return RetainedPrefix::cut(at, RetainError::Full);
            }
        }
        RetainedPrefix::whole(blocks.len())
    }

    /// Renews a chain, and adds as much of it as fits. New blocks stay for [`RESERVATION_MS`], unless [`Self::promise`] follows.
    pub(crate) fn reserve(
        &mut self,
        account: &Account<'_>,
        chain: &[Block],
        now_unix_ms: u64,
    ) -> RetainedPrefix {
        let mut parent = None;
        let mut rest = chain;
        while !rest.is_empty() {
            let (id, count) = match self.advance(&mut keys_of(rest), now_unix_ms) {
                Some(found) => found,
                None => {
                    let unknown = rest.iter().take_while(|it| !self.contains(&it.key)).count();
                    let (unknown, later) = rest.split_at(unknown);
                    let fitting = self.fitting(account, unknown);
                    if let (0, Some(limit)) = (fitting.blocks, fitting.limit) {
                        self.renew(keys_of(later), now_unix_ms);
                        return RetainedPrefix::cut(chain.len() - rest.len(), limit);
                    }
                    let run = Run::new(&unknown[..fitting.blocks], account.service, account.domain);
                    (self.append(parent, run), fitting.blocks)
                }
            };
            self.update(id, |run| {
                run.reserved_until_unix_ms = now_unix_ms.saturating_add(RESERVATION_MS)
            });
            parent = Some(id);
            rest = &rest[count..];
        }
        RetainedPrefix::whole(chain.len())
    }

    /// Retains a reserved chain for its prompt's duration, and charges the sizes that its blocks really have.
    pub(crate) fn promise(
        &mut self,
        prompt: &Arc<RetainedPrompt>,
        chain: &[Block],
        now_unix_ms: u64,
    ) {
        let mut rest = chain;
        while let Some((id, count)) = self.advance(&mut keys_of(rest), now_unix_ms) {
            let (own, later) = rest.split_at(count);
            self.resize(id, own);
            // The next run has another parent if it was retained while this one was on another node.
            let next = later
                .first()
                .and_then(|block| self.runs.get(&self.index.get(&block.key)?.0));
            let is_continued = next.is_some_and(|next| next.parent == Some(id));
            self.update(id, |run| {
                run.reserved_until_unix_ms = 0;
                if !is_continued || run.promises.is_empty() {
                    run.promise(prompt);
                }
            });
            rest = later;
        }
    }

    /// Renews the retained blocks with which these consecutive ones begin.
    pub(crate) fn renew(&mut self, keys: impl Iterator<Item = BlockKey>, now_unix_ms: u64) {
        let mut keys = keys.peekable();
        while self.advance(&mut keys, now_unix_ms).is_some() {}
    }

    /// Removes the runs that have expired, and returns their blocks.
    pub(crate) fn expire(&mut self, now_unix_ms: u64) -> Vec<BlockKey> {
        let mut freed = Vec::new();
        while let Some(&(due, id)) = self.schedule.first()
            && due <= now_unix_ms
        {
            self.schedule.pop_first();
            let run = self.run_mut(id);
            if run.expiry() > now_unix_ms {
                self.reschedule(id);
            } else if run.children > 0 {
                run.promises.clear();
            } else {
                freed.extend(self.remove(id).blocks.iter().rev().map(|block| block.key));
            }
        }
        freed
    }

    /// Adds a run after another.
    pub(super) fn append(&mut self, parent: Option<RunId>, mut run: Run) -> RunId {
        if let Some(parent) = parent.map(|id| self.run_mut(id)) {
            parent.children += 1;
            run.depth = parent.end();
        }
        run.parent = parent;
        *self.charged(&run.service) += bytes_of(&run.blocks);
        self.insert(run)
    }

    /// Changes what determines a run's expiry.
    pub(super) fn update(&mut self, id: RunId, change: impl FnOnce(&mut Run)) {
        change(self.run_mut(id));
        self.reschedule(id);
    }

    /// Takes the leading keys that are in one run, and renews them. Returns the run that now ends with them, and their number.
    fn advance(
        &mut self,
        keys: &mut Peekable<impl Iterator<Item = BlockKey>>,
        now_unix_ms: u64,
    ) -> Option<(RunId, usize)> {
        let (mut id, depth) = *self.index.get(keys.peek()?)?;
        let run = self.run_mut(id);
        let offset = depth - run.depth;
        let count = run
            .blocks
            .iter()
            .skip(offset)
            .map_while(|block| keys.next_if_eq(&block.key))
            .count();
        if offset + count < run.blocks.len() {
            id = self.split(id, offset + count);
        }
        let run = self.run_mut(id);
        run.used_unix_ms = run.used_unix_ms.max(now_unix_ms);
        self.is_changed = true;
        Some((id, count))
    }

    /// Moves a run's first `count` blocks to a new parent, and returns that.
    fn split(&mut self, id: RunId, count: usize) -> RunId {
        let tail = self.run_mut(id);
        let (before, after) = tail.blocks.split_at(count);
        let longest = tail.promises.iter().max_by_key(|it| it.prompt.ttl_ms);
        let head = Run {
            blocks: before.into(),
            children: 1,
            service: Arc::clone(&tail.service),
            promises: Vec::from_iter(longest.cloned()),
            ..*tail
        };
        tail.blocks = after.into();
        tail.depth += count;
        let head = self.insert(head);
        self.run_mut(id).parent = Some(head);
        head
    }

    /// Sets the sizes of a run's last blocks.
    fn resize(&mut self, id: RunId, last: &[Block]) {
        let run = self.run_mut(id);
        let (before, old) = run.blocks.split_at(run.blocks.len() - last.len());
        if old == last {
            return;
        }
        let old_bytes = bytes_of(old);
        run.blocks = [before, last].concat().into();
        let service = Arc::clone(&run.service);
        let charged = self.charged(&service);
        *charged = *charged - old_bytes + bytes_of(last);
    }

    fn insert(&mut self, run: Run) -> RunId {
        let id = self.next_id;
        self.next_id += 1;
        for (block, depth) in run.blocks.iter().zip(run.depth..) {
            self.index.insert(block.key, (id, depth));
        }
        self.runs.insert(id, run);
        self.reschedule(id);
        id
    }

    fn remove(&mut self, id: RunId) -> Run {
        let Some(run) = self.runs.remove(&id) else {
            unreachable!("run {id} was removed twice")
        };
        for block in run.blocks.iter() {
            self.index.remove(&block.key);
        }
        *self.charged(&run.service) -= bytes_of(&run.blocks);
        if let Some(parent) = run.parent {
            self.update(parent, |parent| parent.children -= 1);
        }
        self.is_changed = true;
        run
    }

    fn reschedule(&mut self, id: RunId) {
        let run = self.run_mut(id);
        let due = run.expiry();
        let earlier = std::mem::replace(&mut run.due_unix_ms, due);
        self.schedule.remove(&(earlier, id));
        self.schedule.insert((due, id));
        self.is_changed = true;
    }

    fn run_mut(&mut self, id: RunId) -> &mut Run {
        let Some(run) = self.runs.get_mut(&id) else {
            unreachable!("run {id} is referred to after its removal")
        };
        run
    }

    fn charged(&mut self, service: &str) -> &mut u64 {
        self.bytes_by_service.entry(service.to_owned()).or_default()
    }
}
