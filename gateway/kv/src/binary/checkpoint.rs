//! Finds a chain's attachments, and among them the last *checkpoint*: all that a turn needs to resume at one position.
//!
//! A checkpoint lies at the end of a block, or is a *tail* that lies inside the next. A tail's attachments belong to the last whole
//! block, and their names begin with the tail's key. It needs no others.

use std::ops::Range;

use serde::Deserialize;
use ultrakv_actors::RequestError;
use ultrakv_cache::BlockAddress;
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::block::{Intent, Lookup};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::KEYS_MAX;

use super::namespace::Request;
use super::options::{ATTACHMENT_NAME_BYTES_MAX, ATTACHMENTS_MAX, invalid};

/// The most addresses in one query. The cluster probes another node for no more at a time.
const QUERY_ADDRESSES_MAX: usize = 8_192;
/// Of the tails whose first attachment is cached, so many of the last are checked for the others.
const CHECKED_TAILS_MAX: usize = 16;
/// The most earlier attachments that one lookup reports, from the last. The others are evicted in their turn.
const REPLACED_MAX: usize = 4_096;

/// The option `prompt.tails`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tails {
    /// So many of the request's last keys are those of tails.
    count: usize,
    /// The whole blocks before the first tail, and the tails in each block.
    after: usize,
    each: usize,
    attachments: Vec<String>,
    #[serde(skip)]
    keys: Vec<String>,
}

impl Tails {
    /// Takes the tails' keys from the end of a request's.
    pub(super) fn take_keys(&mut self, keys: &mut Vec<&[u8]>) -> Result<(), Problem> {
        let has_names = (1..=ATTACHMENTS_MAX).contains(&self.attachments.len());
        let has_place = (1..=KEYS_MAX).contains(&self.after) && self.each > 0;
        if !has_names || !has_place || self.count > keys.len() {
            return Err(invalid(&format!(
                "tails need 1 to {ATTACHMENTS_MAX} attachments, a block before them, and count keys"
            )));
        }
        let longest = self.attachments.iter().map(String::len).max().unwrap_or(0);
        for key in keys.drain(keys.len() - self.count..) {
            match str::from_utf8(key) {
                Ok(key) if key.len() + longest <= ATTACHMENT_NAME_BYTES_MAX => {
                    self.keys.push(key.to_owned());
                }
                _ => {
                    return Err(invalid(&format!(
                        "a tail's key is text, with a name at most {ATTACHMENT_NAME_BYTES_MAX} bytes"
                    )));
                }
            }
        }
        Ok(())
    }

    /// The whole blocks before a tail.
    const fn blocks_before(&self, tail: usize) -> usize {
        self.after + tail / self.each
    }

    fn attachments_of(&self, tail: usize) -> impl Iterator<Item = Attachment> {
        self.attachments.iter().map(move |name| Attachment {
            block: self.blocks_before(tail) - 1,
            name: format!("{}{name}", self.keys[tail]),
        })
    }
}

/// An attachment, with all its parts.
struct Attachment {
    block: usize,
    name: String,
}

/// Which of a request's attachments and tails are cached.
pub(super) struct Attached<'a> {
    request: &'a Request,
    blocks: Range<usize>,
    /// For each name, a flag for each of those blocks.
    flags: Vec<Vec<bool>>,
    /// The numbers of the tails that have all their attachments, ascending.
    tails: Vec<usize>,
}

/// The last position at which a turn can resume.
pub(super) struct Checkpoint {
    /// The whole blocks before it.
    pub(super) blocks: usize,
    /// What a load needs of it, backwards within each name.
    pub(super) attachments: Vec<BlockAddress>,
    /// The attachments of earlier checkpoints, if the request has `spans`.
    pub(super) earlier: Vec<BlockAddress>,
}

impl Request {
    /// Finds the attachments of some cached blocks, and the tails up to their end.
    pub(super) async fn find_attached(
        &self,
        cluster: &ClusterHandle,
        blocks: Range<usize>,
    ) -> Result<Attached<'_>, RequestError> {
        let mut flags = Vec::new();
        let names_max = QUERY_ADDRESSES_MAX / (blocks.len() * self.parts).max(1);
        for names in self.attachments.chunks(names_max.max(1)) {
            let mut wanted = Vec::new();
            for name in names {
                wanted.extend(blocks.clone().map(|block| Attachment {
                    block,
                    name: name.clone(),
                }));
            }
            let mut found = self.are_cached(cluster, blocks.end, &wanted).await?;
            for _ in names {
                flags.push(found.drain(..blocks.len()).collect());
            }
        }
        let tails = match &self.prompt.tails {
            Some(tails) => self.find_tails(cluster, blocks.end, tails).await?,
            None => Vec::new(),
        };
        Ok(Attached {
            request: self,
            blocks,
            flags,
            tails,
        })
    }

    async fn find_tails(
        &self,
        cluster: &ClusterHandle,
        cached: usize,
        tails: &Tails,
    ) -> Result<Vec<usize>, RequestError> {
        let reached = (0..tails.count).take_while(|tail| tails.blocks_before(*tail) <= cached);
        let firsts = Vec::from_iter(reached.filter_map(|tail| tails.attachments_of(tail).next()));
        let found = self.are_cached(cluster, cached, &firsts).await?;
        let mut begun = Vec::from_iter((0..found.len()).filter(|tail| found[*tail]));
        begun.drain(..begun.len().saturating_sub(CHECKED_TAILS_MAX));
        let all = Vec::from_iter(begun.iter().flat_map(|tail| tails.attachments_of(*tail)));
        let found = self.are_cached(cluster, cached, &all).await?;
        let checked = begun.into_iter().zip(found.chunks(tails.attachments.len()));
        let whole = checked.filter(|(_, flags)| !flags.contains(&false));
        Ok(whole.map(|(tail, _)| tail).collect())
    }

    /// Whether each of these attachments of the chain's first blocks has all its parts.
    async fn are_cached(
        &self,
        cluster: &ClusterHandle,
        blocks: usize,
        wanted: &[Attachment],
    ) -> Result<Vec<bool>, RequestError> {
        let chain = &self.addresses()[..blocks * self.parts];
        let mut flags = Vec::with_capacity(wanted.len());
        for wanted in wanted.chunks(QUERY_ADDRESSES_MAX / self.parts) {
            let parts = wanted.iter().map(|it| self.parts_of(it.block, &it.name));
            let addresses = Vec::from_iter(parts.flatten());
            let lookup = Lookup::Each {
                blocks: &addresses,
                chain,
                intent: Intent::Look,
            };
            let found = cluster.blocks().locate(&self.domain, lookup, self.deadline);
            let found = found.await?.holders;
            flags.extend(found.chunks(self.parts).map(|it| !it.contains(&None)));
            tokio::task::yield_now().await;
        }
        Ok(flags)
    }

    /// The addresses of all parts of a block's attachment.
    pub(super) fn parts_of(&self, block: usize, name: &str) -> Vec<BlockAddress> {
        let chain = &self.addresses()[..(block + 1) * self.parts];
        let parts = (0..self.parts).filter_map(|part| self.attached(chain, name, part));
        parts.collect()
    }
}

impl Attached<'_> {
    /// One byte for each name and each block from `first` on, and then one for each tail: 1 if it is cached.
    pub(super) fn encode(&self, first: usize) -> Vec<u8> {
        let skipped = first - self.blocks.start;
        let flags = self.flags.iter().flat_map(|flags| &flags[skipped..]);
        let mut bytes = Vec::from_iter(flags.map(|is_cached| u8::from(*is_cached)));
        let count = self.request.prompt.tails.as_ref().map_or(0, |it| it.count);
        bytes.extend((0..count).map(|tail| u8::from(self.tails.contains(&tail))));
        bytes
    }

    /// The cached attachments from block `first` on, and then the cached tails: each with the number of its name, its own, and its
    /// parts. The tails have the number after the last name's.
    pub(super) fn cached(
        &self,
        first: usize,
    ) -> impl Iterator<Item = (usize, usize, Vec<BlockAddress>)> {
        let names = self.flags.len();
        let of_name = move |name: usize| {
            let is_cached = move |block: &usize| self.flags[name][block - self.blocks.start];
            let blocks = (first..self.blocks.end).filter(is_cached);
            blocks.map(move |block| (name, block, self.parts(name, block)))
        };
        let tails = self.tails.iter();
        let tails = tails.map(move |tail| (names, *tail, self.tail_parts(*tail)));
        (0..names).flat_map(of_name).chain(tails)
    }

    pub(super) fn checkpoint(&self) -> Option<Checkpoint> {
        let end = self.last_whole_end();
        let mut tails = self.tails.as_slice();
        let mut checkpoint = match (&self.request.prompt.tails, tails.last()) {
            (Some(options), Some(&tail)) if Some(options.blocks_before(tail)) >= end => {
                tails.split_off_last();
                let blocks = options.blocks_before(tail);
                Checkpoint {
                    blocks,
                    attachments: self.tail_parts(tail),
                    earlier: self.earlier(|_| blocks),
                }
            }
            _ => {
                let blocks = end?;
                let run_end = self.span(0).map_or(self.blocks.end, |_| blocks);
                Checkpoint {
                    blocks,
                    attachments: self.last_runs(run_end),
                    earlier: self.earlier(|span| blocks.saturating_sub(span)),
                }
            }
        };
        if !self.request.prompt.spans.is_empty() {
            let earlier_tails = tails.iter().flat_map(|tail| self.tail_parts(*tail));
            checkpoint.earlier.extend(earlier_tails);
        }
        Some(checkpoint)
    }

    /// The last end of a block at which every name has its span. Without spans, it is the last that every name has reached.
    fn last_whole_end(&self) -> Option<usize> {
        let spans = &self.request.prompt.spans;
        if spans.is_empty() {
            let last_of = |name| self.blocks_with(name, self.blocks.end).next();
            let lasts = (0..self.flags.len()).map(last_of);
            let last = lasts.fold(self.blocks.clone().next_back(), Option::min);
            return last.map(|block| block + 1);
        }
        let mut is_whole = vec![true; self.blocks.len()];
        for (&span, flags) in spans.iter().zip(&self.flags) {
            let mut last_missing = None;
            for (index, is_cached) in flags.iter().enumerate() {
                if !is_cached {
                    last_missing = Some(index);
                }
                is_whole[index] &= last_missing.is_none_or(|missing| index - missing >= span);
            }
        }
        let last = is_whole.iter().rposition(|is_whole| *is_whole)?;
        Some(self.blocks.start + last + 1)
    }

    fn span(&self, name: usize) -> Option<usize> {
        self.request.prompt.spans.get(name).copied()
    }

    /// The blocks before `end` that have this attachment, backwards.
    fn blocks_with(&self, name: usize, end: usize) -> impl Iterator<Item = usize> {
        let blocks = self.blocks.start..end.min(self.blocks.end);
        let backwards = blocks.rev();
        backwards.filter(move |block| self.flags[name][block - self.blocks.start])
    }

    /// The cached attachments of one name before `end`, backwards.
    pub(super) fn all_before(&self, name: usize, end: usize) -> impl Iterator<Item = BlockAddress> {
        let blocks = self.blocks_with(name, end);
        blocks.flat_map(move |block| self.parts(name, block))
    }

    /// The last consecutive attachments of each name before `end`, backwards and within its span. A load needs only that window or state.
    pub(super) fn last_runs(&self, end: usize) -> Vec<BlockAddress> {
        let names = self.flags.len();
        let run = |name| self.last_run(name, end).take(KEYS_MAX / 2 / names);
        (0..names).flat_map(run).collect()
    }

    fn last_run(&self, name: usize, end: usize) -> impl Iterator<Item = BlockAddress> {
        let last = self.blocks_with(name, end).next();
        let consecutive = self.blocks_with(name, end).enumerate();
        let run = consecutive.take_while(move |(steps, block)| Some(block + steps) == last);
        let needed = run.take(self.span(name).unwrap_or(usize::MAX));
        needed.flat_map(move |(_, block)| self.parts(name, block))
    }

    /// The last cached attachments of each name that has a span, before the block that `end_of` gives for the span.
    fn earlier(&self, end_of: impl Fn(usize) -> usize) -> Vec<BlockAddress> {
        let spans = &self.request.prompt.spans;
        let mut addresses = Vec::new();
        for (name, span) in spans.iter().enumerate() {
            let cached = self.all_before(name, end_of(*span));
            addresses.extend(cached.take(REPLACED_MAX / spans.len()));
        }
        addresses
    }

    fn parts(&self, name: usize, block: usize) -> Vec<BlockAddress> {
        self.request
            .parts_of(block, &self.request.attachments[name])
    }

    fn tail_parts(&self, tail: usize) -> Vec<BlockAddress> {
        let tails = self.request.prompt.tails.iter();
        let attachments = tails.flat_map(|tails| tails.attachments_of(tail));
        let parts = attachments.map(|it| self.request.parts_of(it.block, &it.name));
        parts.flatten().collect()
    }
}
