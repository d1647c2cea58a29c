//! Gathers an archive: the metadata, the entries of one cut, and one copy of each block.
//!
//! The members' blocks are listed in a [`Catalog`] a round at a time. After each round, those whose ancestors are known are sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use ultrakv_actors::DomainTag;
use ultrakv_base::to_usize;
use ultrakv_cache::{BlockHeader, BlockKey, EntryClass, UserMark};
use ultrakv_cluster_protocol::metadata::{Sharing, TokenRecord, View};
use ultrakv_cluster_protocol::replica::{CopyEntry, GUARD_MARK};
use ultrakv_wire::NodeId;

use super::Archives;
use super::archive::{
    BlockRecord, DomainRecord, Encoder, EntryRecord, Manifest, Record, ServiceRecord,
};
use super::catalog::Catalog;
use super::peer::{Found, ListedBlock, Listing, Request, failed, unpack};
use super::slots::UnreadSlots;
use super::table::blocking;
use super::{BackupError, Chunks, Cut};
use crate::domains::UnknownService;

/// The pages that the first round lists, of up to 1 024 blocks each. Later rounds double, since a longer one cuts fewer chains in two.
const ROUND_PAGES_MIN: usize = 32;
const ROUND_PAGES_MAX: usize = 256;
const REQUEST_BLOCKS_MAX: usize = 256;
/// The payload limit of one read request. A larger block is read alone.
const REQUEST_BYTES_MAX: u64 = 4 << 20;

/// Reads guarded values, which refer to other entries and so cannot be copied one entry at a time.
pub trait GuardedValues: Send + Sync {
    /// The domains of the entries that a service's guarded values refer to. A backup takes these only from [`Self::read`].
    fn internal_domains(&self, service: &str) -> Vec<[u8; 32]>;

    /// The entries that restore what a guarded entry of a cut stands for, in the order in which they must be written.
    fn read<'a>(
        &'a self,
        service: &'a str,
        entry: CopyEntry,
        cut: &'a Cut,
    ) -> BoxFuture<'a, Result<Vec<CopyEntry>, BackupError>>;
}

/// A block that is still to be read.
struct PendingBlock {
    node: NodeId,
    tag: DomainTag,
    bytes: u64,
    record: BlockRecord,
}

/// The index of each domain in the manifest, and one of its services.
type Domains = BTreeMap<DomainTag, (usize, String)>;

/// A backup in progress.
struct Export {
    cluster: Archives,
    domains: Domains,
    guarded: Option<Arc<dyn GuardedValues>>,
    internal_domains: BTreeSet<[u8; 32]>,
    /// The entries of the last page that have guarded values.
    guarded_entries: Vec<CopyEntry>,
    /// `None` once all entries are read.
    cut: Option<Cut>,
    slots: UnreadSlots,
    /// The members whose blocks are still to be listed, each with the shard and the position at which its listing continues.
    unlisted: VecDeque<(NodeId, usize, u32)>,
    round_pages: usize,
    catalog: Arc<Mutex<Catalog>>,
    /// The blocks that were taken from the catalog.
    blocks: VecDeque<PendingBlock>,
    missed_blocks: u64,
    encoder: Encoder,
    is_ended: bool,
}

impl Archives {
    /// Begins a backup of the cluster, or of one service and those that it shares blocks with. Returns an estimate of its size, or 0
    /// if it has too many blocks to list them first, and the archive, which is read from the members as it is polled.
    ///
    /// A long list of blocks is kept in `spool` meanwhile. Guarded values are read through `guarded`, so that they are complete even
    /// if they change.
    ///
    /// # Errors
    /// If there is no such service, a member cannot be read, or that list cannot be written. The stream fails if a member fails later.
    pub async fn export(
        &self,
        spool: PathBuf,
        service: Option<&str>,
        guarded: Option<Arc<dyn GuardedValues>>,
    ) -> Result<(u64, Chunks), BackupError> {
        let view = self.backup_view().await?;
        let mut export = self.begin_export(&view, &spool, service, guarded).await?;
        let alive = view
            .members()
            .present()
            .filter(|(_, it)| it.state.is_alive());
        export.unlisted = alive.map(|(node, _)| (node, 0, 0)).collect();
        export.list_round().await?;
        let bytes = if export.unlisted.is_empty() {
            export.catalog.lock().bytes
        } else {
            0
        };
        Ok((
            bytes,
            stream::try_unfold(export, Export::next_chunk).boxed(),
        ))
    }

    /// As [`Self::export`], but without blocks. Members may be down, as long as each slot has an owner that is not.
    pub async fn export_without_blocks(
        &self,
        service: Option<&str>,
        guarded: Option<Arc<dyn GuardedValues>>,
    ) -> Result<Chunks, BackupError> {
        let view = self.current_view().await?;
        let export = self
            .begin_export(&view, &std::env::temp_dir(), service, guarded)
            .await?;
        Ok(stream::try_unfold(export, Export::next_chunk).boxed())
    }

    async fn begin_export(
        &self,
        view: &View,
        spool: &Path,
        service: Option<&str>,
        guarded: Option<Arc<dyn GuardedValues>>,
    ) -> Result<Export, BackupError> {
        let (mut manifest, domains) = manifest(view, service, self.local.clock.unix().0)?;
        let secrets = manifest.domains.iter().map(|domain| domain.keys.secret);
        manifest.erasures = Some(self.stores.erasure_marks(view, secrets));
        let internal =
            |(_, service): &(usize, String)| Some(guarded.as_ref()?.internal_domains(service));
        let internal_domains = domains.values().filter_map(internal).flatten().collect();
        let cut = Cut::take(self, domains.keys().copied().collect()).await?;
        let mut export = Export {
            cluster: self.clone(),
            internal_domains,
            domains,
            guarded,
            guarded_entries: Vec::new(),
            cut: Some(cut),
            slots: UnreadSlots::all(),
            unlisted: VecDeque::new(),
            round_pages: ROUND_PAGES_MIN,
            catalog: Arc::new(Mutex::new(Catalog::new(spool))),
            blocks: VecDeque::new(),
            missed_blocks: 0,
            encoder: Encoder::new(),
            is_ended: false,
        };
        export
            .encoder
            .write(&Record::Manifest(Box::new(manifest)), &[], Bytes::new())?;
        Ok(export)
    }
}

/// The manifest, and the index in it of each domain.
fn manifest(
    view: &View,
    service: Option<&str>,
    now_ms: u64,
) -> Result<(Manifest, Domains), BackupError> {
    let services = view.services();
    let access = view.access();
    let only = match service {
        Some(name) => {
            let unknown = || UnknownService {
                service: name.to_owned(),
                is_early: false,
            };
            Some(services.find(name).ok_or_else(unknown)?.0)
        }
        None => None,
    };
    let mut domains: BTreeMap<&Sharing, (DomainTag, DomainRecord)> = BTreeMap::new();
    for (name, sharing, keyring) in services.iter() {
        if only.is_some_and(|only| only != sharing) {
            continue;
        }
        let (_, domain) = domains.entry(sharing).or_insert_with(|| {
            let pins = access.pins().filter(|(pin, _)| pin.sharing == *sharing);
            let domain = DomainRecord {
                sharing: sharing.clone(),
                keys: keyring.key_source(),
                services: Vec::new(),
                pins: pins.map(|(pin, record)| (pin.key, *record)).collect(),
            };
            (keyring.tag(keyring.generation), domain)
        });
        domain.services.push(ServiceRecord {
            name: name.to_owned(),
            strategy: services.strategy(name).map(str::to_owned),
            options: services.options(name),
            quota: access.quota(name).copied(),
        });
    }
    let indexes = domains
        .values()
        .enumerate()
        .filter_map(|(index, (tag, domain))| {
            Some((*tag, (index, domain.services.first()?.name.clone())))
        })
        .collect();
    let tokens = access.tokens().filter(|_| only.is_none());
    let manifest = Manifest {
        created_unix_ms: now_ms,
        cluster: view.cluster().unwrap_or_default(),
        domains: domains.into_values().map(|(_, domain)| domain).collect(),
        tokens: tokens
            .map(|(digest, token)| (*digest, TokenRecord::clone(token)))
            .collect(),
        erasures: None,
    };
    Ok((manifest, indexes))
}

impl Export {
    #[boxed]
    async fn next_chunk(mut self) -> Result<Option<(Bytes, Self)>, BackupError> {
        loop {
            if let Some(chunk) = self.encoder.pop() {
                return Ok(Some((chunk, self)));
            }
            if let Some(entry) = self.guarded_entries.pop() {
                self.write_guarded(entry).await?;
            } else if !self.slots.is_empty() {
                self.write_entries().await?;
            } else if self.cut.take().is_some() {
                self.check_domains().await?;
            } else if !self.blocks.is_empty() {
                self.write_blocks().await?;
            } else if self.catalog.lock().can_take() {
                let taken = blocking(&self.catalog, Catalog::take).await?;
                self.blocks = taken
                    .iter()
                    .filter_map(|(node, block)| self.pending(*node, block))
                    .collect();
            } else if !self.unlisted.is_empty() {
                self.list_round().await?;
                // An empty chunk shows progress, also in rounds that find only further copies.
                return Ok(Some((Bytes::new(), self)));
            } else if self.is_ended {
                return Ok(None);
            } else {
                let missed_blocks = self.missed_blocks + self.catalog.lock().unaddressable;
                self.encoder
                    .write(&Record::End { missed_blocks }, &[], Bytes::new())?;
                self.is_ended = true;
            }
        }
    }

    #[boxed]
    async fn list_round(&mut self) -> Result<(), BackupError> {
        for _ in 0..self.round_pages {
            let Some((node, shard, from)) = self.unlisted.pop_front() else {
                break;
            };
            let request = Request::List(shard, from);
            let response = self.cluster.call_member(node, &request).await?;
            let Listing { mut blocks, next } = unpack(node, &response)?;
            if let Some((shard, from)) = next {
                self.unlisted.push_front((node, shard, from));
            }
            blocks.retain(|block| self.domains.contains_key(&block.tag));
            blocking(&self.catalog, move |catalog| catalog.add(node, &blocks)).await?;
        }
        self.round_pages = ROUND_PAGES_MAX.min(2 * self.round_pages);
        self.catalog.lock().is_complete = self.unlisted.is_empty();
        Ok(())
    }

    fn pending(&self, node: NodeId, block: &ListedBlock) -> Option<PendingBlock> {
        if UserMark::of(&BlockKey::from_bytes(block.key)).is_in_memory() {
            return None;
        }
        let record = BlockRecord {
            domain: self.domains.get(&block.tag)?.0,
            key: block.key,
            run: block.run?,
            parent: block.parent,
            depth: block.depth,
            pin: block.pin,
            expires_unix_ms: None,
        };
        Some(PendingBlock {
            node,
            tag: block.tag,
            bytes: block.bytes,
            record,
        })
    }

    async fn write_entries(&mut self) -> Result<(), BackupError> {
        for entry in self.slots.read(&self.cluster, self.cut.as_ref()).await? {
            if self.internal_domains.contains(&entry.key.domain) {
                continue;
            }
            if self.guarded.is_some() && entry.value.starts_with(GUARD_MARK) {
                self.guarded_entries.push(entry);
            } else {
                self.write_entry(entry)?;
            }
        }
        Ok(())
    }

    async fn write_guarded(&mut self, entry: CopyEntry) -> Result<(), BackupError> {
        let domain = self.domains.get(&entry.key.tag());
        let (Some(guarded), Some(cut), Some((_, service))) = (&self.guarded, &self.cut, domain)
        else {
            return Ok(());
        };
        for entry in guarded.read(service, entry, cut).await? {
            self.write_entry(entry)?;
        }
        Ok(())
    }

    /// Fails if a service was purged while its entries were read, because a cut does not keep those.
    async fn check_domains(&mut self) -> Result<(), BackupError> {
        let view = self.cluster.current_view().await?;
        for (tag, (_, service)) in &self.domains {
            let keyring = view.services().find(service).map(|(_, keyring)| keyring);
            if keyring.is_some_and(|it| it.tag(it.generation) != *tag) {
                let reason =
                    format!("all data of the service {service} was removed during the backup");
                return Err(BackupError::Unavailable(reason));
            }
        }
        Ok(())
    }

    fn write_entry(&mut self, entry: CopyEntry) -> Result<(), BackupError> {
        let CopyEntry {
            key,
            value,
            class,
            ttl_ms,
            ..
        } = entry;
        let domain = self.domains.get(&key.tag());
        let (Some(&(domain, _)), Some(&namespace)) = (domain, key.domain.last_chunk::<16>()) else {
            return Ok(());
        };
        let record = Record::Entry(EntryRecord {
            domain,
            namespace,
            name_bytes: key.name.len(),
            is_kept: class == EntryClass::Kept,
            expires_unix_ms: ttl_ms.map(|ms| self.cluster.local.clock.unix().0.saturating_add(ms)),
        });
        self.encoder
            .write(&record, &key.name, Bytes::from_owner(value))
    }

    /// Takes the next blocks that one request can read.
    fn next_blocks(&mut self) -> Option<(NodeId, DomainTag, Vec<BlockRecord>)> {
        let PendingBlock {
            node,
            tag,
            mut bytes,
            record,
        } = self.blocks.pop_front()?;
        let mut records = vec![record];
        while records.len() < REQUEST_BLOCKS_MAX
            && let Some(next) = self.blocks.front()
            && (next.node, next.tag) == (node, tag)
            && bytes + next.bytes <= REQUEST_BYTES_MAX
        {
            bytes += next.bytes;
            records.push(next.record);
            self.blocks.pop_front();
        }
        Some((node, tag, records))
    }

    async fn write_blocks(&mut self) -> Result<(), BackupError> {
        let Some((node, tag, records)) = self.next_blocks() else {
            return Ok(());
        };
        let addresses = records.iter().map(|block| (block.key, block.run)).collect();
        let request = Request::Read(tag, addresses);
        let response = self.cluster.call_member(node, &request).await?;
        let found: Found = response.header().map_err(|error| failed(node, error))?;
        let mut found = found.blocks.into_iter();
        let mut payload = response.payload;
        let now_ms = self.cluster.local.clock.unix().0;
        for mut record in records {
            let Some((encoded, ttl_ms)) = found.next().flatten() else {
                self.missed_blocks += 1;
                continue;
            };
            let header = BlockHeader::decode(&encoded).map_err(|error| failed(node, error))?;
            let length = to_usize(header.payload_bytes);
            let data = payload.split_to(length.min(payload.len()));
            if !header.verify(&BlockKey::from_bytes(record.key), &data) {
                return Err(failed(node, "a block does not match its checksum"));
            }
            record.expires_unix_ms = ttl_ms.map(|ms| now_ms.saturating_add(ms));
            self.encoder.write(&Record::Block(record), &encoded, data)?;
        }
        Ok(())
    }
}
