//! Encodes blocks on write and decodes them on read, on blocking threads outside the shard actors.
//!
//! This module limits the concurrent work, in threads and in bytes, and checks that a reader accepts a block's codec.
//! [`ultrakv_cache::codec`] chooses the codec. Shards, budgets and transfers between nodes all use the encoded bytes; a block is
//! decoded only for a reader that needs its values.
//!
//! ```text
//!   put ──▶ encode: permit ─▶ blocking thread ─▶ smallest allowed codec, if it saves a page ──▶ shard
//!   get ──▶ shard ──▶ does the reader accept the codec? ──▶ decode: memory, permits ─▶ blocking threads ──▶ values
//! ```
//!
//! Blocks stored unencoded may be encoded later, under memory pressure. Each carries the index of the encoding settings that
//! apply then ([`ContractId`]).

mod encoding;
mod hints;
mod meters;
mod pace;
#[cfg(test)]
mod tests;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::codec::Frame;
use ultrakv_cache::{BlockAddress, BlockKey, Codec, ContractId};

use crate::Domain;
use crate::clock::{Clock, Deadline};
use crate::handle::BlockPut;
use crate::shard::LeasedBlock;
use hints::Hints;
use meters::Meters;
use pace::Pace;
use worker::{Coded, EncodeRequest, Reason, Unreadable, Worker};

pub use encoding::{Encoding, Quality};

/// How long a block waits for a thread permit before it is stored raw. Writers should not wait because the cache is full, and every
/// contract accepts raw values.
const ENCODE_WAIT: Duration = Duration::from_millis(250);
/// How long a block waits for a thread permit to be shrunk; meanwhile it occupies scarce memory.
const SHRINK_WAIT: Duration = Duration::from_secs(2);
/// Most threads that encode and decode; with more, memory is the bottleneck.
const THREADS_MAX: usize = 8;
/// Limit on the decoded blocks that readers hold at one time. A block that does not fit is a miss.
const DECODED_BYTES_MAX: usize = 1 << 30;

fn decoded_kib_max() -> usize {
    crate::buffer_limit::block_pool_bytes(DECODED_BYTES_MAX) >> 10
}

/// Encodes and decodes blocks. Clones share their state.
#[derive(Clone)]
pub struct Coder {
    inner: Arc<Inner>,
}

struct Inner {
    page_bytes: u64,
    clock: Clock,
    thread_permits: Arc<Semaphore>,
    threads_max: usize,
    /// Idle workers; at most one per thread permit.
    idle: Mutex<Vec<Worker>>,
    memory: Arc<Semaphore>,
    hints: Mutex<Hints>,
    /// Encodings that blocks may be shrunk with later. A block's [`ContractId`] is its index here plus one. The first entry is
    /// lossless.
    terms: Mutex<Vec<Encoding>>,
    pace: Pace,
    meters: Meters,
}

/// One block to be decoded.
struct Job {
    index: usize,
    key: BlockKey,
    block: LeasedBlock,
    /// Decoded size in KiB.
    kib: u32,
}

/// Decoded bytes that count against the memory limit until their reader drops them.
struct Decoded {
    plain: Vec<u8>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Decoded {
    fn as_ref(&self) -> &[u8] {
        &self.plain
    }
}

/// The first quality contract, under which blocks shrink if their service has not asked for a codec.
pub(crate) const LOSSLESS_CONTRACT: ContractId = ContractId::numbered(1);

impl Coder {
    /// Creates a coder for shards with this page size; a block that would save no page stays raw. It uses at most half of the
    /// cores, leaving the rest for other work.
    #[must_use]
    pub fn new(page_bytes: u32, clock: Clock) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads_max = (cores / 2).clamp(1, THREADS_MAX);

        Self {
            inner: Arc::new(Inner {
                page_bytes: u64::from(page_bytes),
                clock,
                thread_permits: Arc::new(Semaphore::new(threads_max)),
                threads_max,
                idle: Mutex::default(),
                memory: Arc::new(Semaphore::new(decoded_kib_max())),
                hints: Mutex::default(),
                terms: Mutex::new(vec![Encoding::Late(None).under_pressure()]),
                pace: Pace::default(),
                meters: Meters::new(),
            }),
        }
    }

    /// Encodes a block as compactly as its domain's encoding allows, or returns it unchanged. Never fails, because every encoding
    /// allows exact data.
    pub async fn encode(&self, domain: &Domain, put: BlockPut, deadline: Deadline) -> BlockPut {
        let encoding = domain.encoding();
        let is_plain = put.header.codec == Codec::Raw && put.header.is_exact();
        if matches!(encoding, Encoding::Raw | Encoding::Late(_)) || !is_plain {
            return put;
        }
        let wait = ENCODE_WAIT.min(self.inner.clock.remaining(deadline) / 2);
        let (put, reason) = self.encode_as(encoding, put, wait).await;
        self.inner.meters.chosen(put.header.codec, reason);
        put
    }

    /// Encodes a block that was stored raw, under the contract that `contract_id` identifies. Returns `None` if that saves nothing,
    /// or no thread becomes free in time.
    pub(crate) async fn shrink(&self, contract_id: ContractId, put: BlockPut) -> Option<BlockPut> {
        let index = usize::from(contract_id.number()).checked_sub(1)?;
        let encoding = self.inner.terms.lock().get(index).copied()?;
        let (put, _) = self.encode_as(encoding, put, SHRINK_WAIT).await;
        (put.header.codec != Codec::Raw).then_some(put)
    }

    /// Returns the id of the quality contract under which blocks of this encoding may be shrunk later. The number of ids is limited; blocks
    /// of further contracts shrink losslessly, which every contract accepts.
    pub(crate) fn contract_id(&self, encoding: Encoding) -> ContractId {
        let under_pressure = encoding.under_pressure();
        if under_pressure == Encoding::Raw {
            return ContractId::NONE;
        }
        let mut terms = self.inner.terms.lock();
        let index = match terms.iter().position(|known| *known == under_pressure) {
            Some(index) => index,
            None if terms.len() < usize::from(ContractId::TERMS_MAX) => {
                terms.push(under_pressure);
                if terms.len() == usize::from(ContractId::TERMS_MAX) {
                    tracing::warn!(
                        code = "quality_contracts_full",
                        "too many distinct quality contracts; until a restart, blocks under new ones shrink only losslessly"
                    );
                }
                terms.len() - 1
            }
            None => 0,
        };
        u8::try_from(index + 1).map_or(ContractId::NONE, ContractId::numbered)
    }

    /// The encodings of the quality contracts, from number 1.
    pub(crate) fn contracts(&self) -> Vec<Encoding> {
        self.inner.terms.lock().clone()
    }

    /// Records that `tokens` tokens after a prefix of `before` tokens took `elapsed` to compute.
    pub(crate) fn computed(&self, tokens: u32, before: u64, elapsed: Duration) {
        self.inner.pace.computed(tokens, before, elapsed);
    }

    /// Returns the cost of decoding one byte, in the cache's unit of cost: the time to compute one token at the start of a text.
    pub(crate) fn cost_per_byte(&self) -> f32 {
        self.inner.pace.cost_per_byte()
    }

    /// Returns the most threads that encode and decode at a time.
    pub(crate) fn threads_max(&self) -> usize {
        self.inner.threads_max
    }

    async fn encode_as(
        &self,
        encoding: Encoding,
        put: BlockPut,
        wait: Duration,
    ) -> (BlockPut, Reason) {
        let inner = &self.inner;
        if put.header.payload_bytes <= inner.page_bytes {
            return (put, Reason::Pages);
        }
        let Some(permit) = inner.permit(wait).await else {
            return (put, Reason::Busy);
        };
        let layout = put.header.layout;
        let request = EncodeRequest {
            encoding,
            begin: inner.hints.lock().begin(layout, encoding),
            page_bytes: inner.page_bytes,
        };
        let inner = Arc::clone(inner);
        let kept = put.clone();
        let coded = tokio::task::spawn_blocking(move || {
            let coded = inner.encode(&request, put);
            drop(permit);
            coded
        });
        // The task panicked or the runtime is stopping; the block is stored unencoded.
        let coded = coded.await.unwrap_or_else(|error| {
            tracing::error!(code = "panic", %error, "a coder ended in the middle of a block");
            Coded::unchanged(kept, Reason::Unfit)
        });
        let Coded {
            put,
            reason,
            chosen_codec: taken,
        } = coded;
        if let Some(taken) = taken {
            self.inner.hints.lock().learn(layout, encoding, taken);
        }
        (put, reason)
    }

    /// Decodes each block that is present, in order. A block becomes a miss if its reader does not accept it, if it is damaged, or
    /// if memory or a thread is not available in time.
    pub async fn decode(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        mut blocks: Vec<Option<LeasedBlock>>,
        deadline: Deadline,
    ) -> Vec<Option<LeasedBlock>> {
        let jobs = self.inner.take_jobs(domain, addresses, &mut blocks);
        if jobs.is_empty() {
            return blocks;
        }
        let Some((thread_permits, mut memory)) = self.acquire_for_decode(&jobs, deadline).await
        else {
            return blocks;
        };
        let each = jobs.len().div_ceil(thread_permits.len());
        let mut jobs = jobs.into_iter();
        let mut parts = Vec::with_capacity(thread_permits.len());
        for permit in thread_permits {
            let part: Vec<_> = jobs
                .by_ref()
                .take(each)
                .map(|job| {
                    let kib = to_usize(job.kib);
                    (job, memory.split(kib))
                })
                .collect();
            let inner = Arc::clone(&self.inner);
            parts.push(tokio::task::spawn_blocking(move || {
                let decoded = inner.decode(part);
                drop(permit);
                decoded
            }));
        }
        for part in join_all(parts).await {
            match part {
                Ok(decoded) => {
                    for (index, block) in decoded {
                        if let Some(to) = blocks.get_mut(index) {
                            *to = block;
                        }
                    }
                }
                Err(error) => {
                    tracing::error!(code = "panic", %error, "a coder ended in the middle of a block")
                }
            }
        }
        blocks
    }

    /// Acquires memory for all decoded blocks, and permits for as many threads as are free and useful, at least one.
    async fn acquire_for_decode(
        &self,
        jobs: &[Job],
        deadline: Deadline,
    ) -> Option<(Vec<OwnedSemaphorePermit>, OwnedSemaphorePermit)> {
        let inner = &self.inner;
        let kib = jobs.iter().map(|job| job.kib).sum();
        let memory = Arc::clone(&inner.memory).acquire_many_owned(kib);
        let wait = inner.clock.remaining(deadline);
        let memory = tokio::time::timeout(wait, memory).await.ok()?.ok()?;
        let first = inner.permit(inner.clock.remaining(deadline)).await?;
        let mut thread_permits = vec![first];
        while thread_permits.len() < jobs.len().min(inner.threads_max)
            && let Ok(permit) = Arc::clone(&inner.thread_permits).try_acquire_owned()
        {
            thread_permits.push(permit);
        }
        Some((thread_permits, memory))
    }
}

impl Inner {
    /// Acquires a thread permit, waiting at most `wait`.
    async fn permit(&self, wait: Duration) -> Option<OwnedSemaphorePermit> {
        let acquire = Arc::clone(&self.thread_permits).acquire_owned();
        tokio::time::timeout(wait, acquire).await.ok()?.ok()
    }

    fn with<R>(&self, work: impl FnOnce(&mut Worker) -> R) -> R {
        let idle = self.idle.lock().pop();
        let mut worker = idle.unwrap_or_default();
        let result = work(&mut worker);
        self.idle.lock().push(worker);
        result
    }

    fn encode(&self, request: &EncodeRequest, put: BlockPut) -> Coded {
        let watch = self.clock.stopwatch();
        let plain = put.header.payload_bytes;
        let coded = self.with(|worker| worker.encode(request, put));
        let stored = coded.put.header.payload_bytes;
        self.meters.encoded(plain, stored, watch.elapsed());
        coded
    }

    /// Removes the blocks that cannot be returned as they are: drops those that the reader does not accept, and returns the encoded
    /// ones as jobs.
    fn take_jobs(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        blocks: &mut [Option<LeasedBlock>],
    ) -> Vec<Job> {
        let mut jobs = Vec::new();
        let mut left = to_u64(decoded_kib_max());
        for (index, (slot, address)) in blocks.iter_mut().zip(addresses).enumerate() {
            let encoding = domain.encoding();
            let is_ready = |block: &LeasedBlock| {
                block.header.codec == Codec::Raw && encoding.takes(&block.header)
            };
            let Some(block) = slot.take_if(|block| !is_ready(block)) else {
                continue;
            };
            if !encoding.takes(&block.header) {
                self.meters.refused();
                continue;
            }
            let kib = match Frame::parse(&block.payload) {
                Ok(frame) => frame.plain_bytes.div_ceil(1 << 10),
                Err(error) => {
                    self.fail(&error.into());
                    continue;
                }
            };
            let Some(rest) = left.checked_sub(kib) else {
                continue;
            };
            left = rest;
            jobs.push(Job {
                index,
                key: address.key,
                block,
                kib: u32::try_from(kib).unwrap_or(u32::MAX),
            });
        }
        jobs
    }

    fn decode(
        &self,
        jobs: Vec<(Job, Option<OwnedSemaphorePermit>)>,
    ) -> Vec<(usize, Option<LeasedBlock>)> {
        let watch = self.clock.stopwatch();
        let mut plain_bytes = 0;
        let mut stored_bytes = 0;
        let decoded = self.with(|worker| {
            let decode = |(job, memory): (Job, Option<OwnedSemaphorePermit>)| {
                let block = match worker.decode(&job.key, &job.block) {
                    Ok((header, plain)) => {
                        plain_bytes += header.payload_bytes;
                        stored_bytes += job.block.header.payload_bytes;
                        let payload = Bytes::from_owner(Decoded {
                            plain,
                            _memory: memory,
                        });
                        Some(LeasedBlock {
                            header,
                            payload,
                            ttl_ms: job.block.ttl_ms,
                        })
                    }
                    Err(error) => {
                        self.fail(&error);
                        None
                    }
                };
                (job.index, block)
            };
            jobs.into_iter().map(decode).collect()
        });
        let elapsed = watch.elapsed();
        self.pace.decoded(plain_bytes, elapsed);
        self.meters.decoded(plain_bytes, stored_bytes, elapsed);
        decoded
    }

    /// Logs and counts a decoding failure; the reader sees a miss.
    fn fail(&self, error: &Unreadable) {
        tracing::warn!(%error, code = error.code(), "failed to decode a stored block");
        self.meters.failed(error.code());
    }
}

impl std::fmt::Debug for Coder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coder")
            .field("turns", &self.inner.threads_max)
            .finish_non_exhaustive()
    }
}
