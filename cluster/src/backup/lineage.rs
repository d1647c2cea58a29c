//! Stores the blocks of an archive. Those that it lists chain by chain are placed by branch, and all others by their slots.

use std::path::Path;
use std::sync::Arc;

use futures::future::try_join_all;
use parking_lot::Mutex;
use ultrakv_actors::{BlockPut, Domain, PutError, Stored};
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockKey};

use super::Archives;
use super::ancestry::Ancestry;
use super::restore::{BATCH_BYTES, BATCH_RECORDS_MAX, incomplete};
use super::table::blocking;
use super::{BackupError, RETRY_FOR};
use crate::block::{Ack, Branch, ChainWriter, Placement};

pub(super) struct Lineage<'a> {
    cluster: &'a Archives,
    /// The domain of the blocks that are being restored, those in `path`, `run` and `single`.
    domain: Option<&'a Domain>,
    /// The most recent block of the archive, preceded by the ancestors through which it was reached.
    path: Vec<BlockAddress>,
    /// The parent of the first block in `path`, until its ancestors have been looked up.
    origin: Option<BlockKey>,
    ancestry: Arc<Mutex<Ancestry>>,
    /// The last blocks of the chain that is being restored (`path`), which are not stored yet.
    run: Vec<BlockPut>,
    /// The chain writer that stored the block before `run`; `None` if the chain forks there.
    writer: Option<ChainWriter>,
    /// Pending blocks of one depth that were not listed as part of a chain, and so are placed by their slots.
    single: Vec<BlockPut>,
    pub(super) stored: u64,
    pub(super) refused: u64,
}

fn fits(batch: &[BlockPut], put: &BlockPut) -> bool {
    let bytes: usize = batch.iter().map(|put| put.payload.len()).sum();
    batch.len() < BATCH_RECORDS_MAX && bytes + put.payload.len() <= BATCH_BYTES
}

const fn is_stored(outcome: Stored) -> bool {
    matches!(outcome, Stored::Copies(_) | Stored::Known)
}

impl<'a> Lineage<'a> {
    pub(super) fn new(cluster: &'a Archives, spool: &Path) -> Self {
        Self {
            cluster,
            domain: None,
            path: Vec::new(),
            origin: None,
            ancestry: Arc::new(Mutex::new(Ancestry::new(spool))),
            run: Vec::new(),
            writer: None,
            single: Vec::new(),
            stored: 0,
            refused: 0,
        }
    }

    /// Adds the archive's next block. Storing it may be deferred to a later call.
    pub(super) async fn add(
        &mut self,
        domain: &'a Domain,
        put: BlockPut,
    ) -> Result<(), BackupError> {
        if self.domain.is_none_or(|known| known.tag != domain.tag) {
            self.finish().await?;
            self.domain = Some(domain);
        }
        if self
            .path
            .last()
            .is_some_and(|at| Some(at.key) != put.parent)
        {
            self.end_branch().await?;
            let parent = self.path.iter().rposition(|at| Some(at.key) == put.parent);
            self.path.truncate(parent.map_or(0, |parent| parent + 1));
        } else if !fits(&self.run, &put) {
            self.write_run().await?;
        }
        if self.path.is_empty() {
            self.origin = put.parent;
        }
        self.path.push(put.address);
        self.run.push(put);
        Ok(())
    }

    /// Stores the blocks that are still pending.
    pub(super) async fn finish(&mut self) -> Result<(), BackupError> {
        self.end_branch().await?;
        self.path.clear();
        self.write_single().await
    }

    async fn end_branch(&mut self) -> Result<(), BackupError> {
        if self.path.len() == 1
            && !self.resumes_chain().await?
            && let Some(put) = self.run.pop()
        {
            // Parents are stored before their children.
            let is_deeper = self
                .single
                .last()
                .is_some_and(|last| last.depth != put.depth);
            if is_deeper || !fits(&self.single, &put) {
                self.write_single().await?;
            }
            self.single.push(put);
        }
        self.write_run().await?;
        self.writer = None;
        Ok(())
    }

    /// Whether `path` follows a block that was placed with its chain.
    async fn resumes_chain(&self) -> Result<bool, BackupError> {
        let Some(origin) = self.origin else {
            return Ok(false);
        };
        let found = blocking(&self.ancestry, move |ancestry| ancestry.is_chained(origin));
        found.await.map_err(incomplete)
    }

    async fn remember(&self, puts: &[BlockPut], is_chained: bool) -> Result<(), BackupError> {
        if puts.is_empty() {
            return Ok(());
        }
        let blocks = Vec::from_iter(puts.iter().map(|put| (put.address, put.parent)));
        let added = blocking(&self.ancestry, move |ancestry| {
            ancestry.add(&blocks, is_chained)
        });
        added.await.map_err(incomplete)
    }

    async fn write_single(&mut self) -> Result<(), BackupError> {
        let cluster = self.cluster;
        let puts = std::mem::take(&mut self.single);
        let Some(domain) = self.domain else {
            return Ok(());
        };
        let writes = puts.iter().map(|put| async move {
            let blocks = &cluster.blocks;
            let until = cluster.local.clock.deadline(RETRY_FOR);
            loop {
                let deadline = cluster.request_deadline();
                let writer = blocks.write(domain, Placement::Slot(put, Ack::All), deadline);
                let mut writer = writer.await.map_err(incomplete)?;
                match writer
                    .put_encoded(std::slice::from_ref(put), deadline)
                    .await
                {
                    Ok(outcomes) => return Ok(outcomes.into_iter().all(is_stored)),
                    Err(PutError::Refused(_)) => return Ok(false),
                    Err(PutError::Request(_)) if cluster.may_retry(until).await => {}
                    Err(PutError::Request(error)) => return Err(incomplete(error)),
                }
            }
        });
        for is_stored in try_join_all(writes).await? {
            self.stored += u64::from(is_stored);
            self.refused += u64::from(!is_stored);
        }
        self.remember(&puts, false).await
    }

    async fn write_run(&mut self) -> Result<(), BackupError> {
        let run = std::mem::take(&mut self.run);
        if run.is_empty() {
            return Ok(());
        }
        let Some(domain) = self.domain else {
            return Ok(());
        };
        self.write_single().await?;
        if let Some(origin) = self.origin.take() {
            let head = blocking(&self.ancestry, move |ancestry| ancestry.path_to(origin));
            self.path.splice(..0, head.await.map_err(incomplete)?);
        }
        self.remember(&run, true).await?;
        let until = self.cluster.local.clock.deadline(RETRY_FOR);
        let mut rest = run.as_slice();
        let mut count_max = usize::MAX;
        while !rest.is_empty() {
            let stored = match self.write(domain, rest, count_max).await {
                Ok(stored) => stored,
                Err(PutError::Refused(_)) => 0,
                Err(PutError::Request(_)) if self.cluster.may_retry(until).await => continue,
                Err(PutError::Request(error)) => return Err(incomplete(error)),
            };
            // A refused batch does not identify the refused block, so retry one block at a time.
            let is_refused = stored == 0 && std::mem::replace(&mut count_max, 1) == 1;
            self.stored += to_u64(stored);
            self.refused += u64::from(is_refused);
            rest = rest
                .get(stored + usize::from(is_refused)..)
                .debug_unwrap_or_default();
        }
        Ok(())
    }

    /// Stores leading blocks of `run`, which ends `path`, and returns how many.
    async fn write(
        &mut self,
        domain: &Domain,
        run: &[BlockPut],
        count_max: usize,
    ) -> Result<usize, PutError> {
        let first = self.path.len() - run.len();
        let deadline = self.cluster.request_deadline();
        let mut writer = match self.writer.take().filter(|writer| writer.room() > 0) {
            Some(writer) => writer,
            None => {
                let branch = Branch {
                    chain: &self.path,
                    first,
                    block_bytes: run.first().map_or(0, |put| put.header.payload_bytes),
                    affinity: Affinity::None,
                    is_attachment: false,
                };
                let blocks = &self.cluster.blocks;
                blocks
                    .write(domain, Placement::Branch(branch), deadline)
                    .await?
            }
        };
        let run = run.get(..count_max.min(writer.room())).unwrap_or(run);
        let outcomes = writer.put_encoded(run, deadline).await?;
        writer.publish(0, deadline).await;
        self.writer = Some(writer);
        Ok(outcomes
            .into_iter()
            .take_while(|outcome| is_stored(*outcome))
            .count())
    }
}
