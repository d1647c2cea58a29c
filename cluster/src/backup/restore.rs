//! Applies an archive: purges its domains, installs their keys and metadata, and writes entries and blocks as a client would.
//! If the archive has no blocks, a domain that has its keys already is not purged: it keeps its blocks, and loses only its entries.
//!
//! Writes are routed by this cluster's own layout, so it does not matter how many nodes the archive came from.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{BlockPut, Domain, DomainTag};
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey, EntryClass, Pin, SLOT_COUNT};
use ultrakv_cluster_protocol::metadata::RevokedTokens;
use ultrakv_cluster_protocol::metadata::{
    Command, Outcome, PinKey, PinSet, QuotaSet, Sharing, State, TokenSet, View,
};
use ultrakv_cluster_protocol::replica::{GUARD_MARK, Key};

use super::Archives;
use super::archive::{BlockRecord, DomainRecord, EntryRecord, Item, Manifest, PinKind};
use super::erased::ErasedFilter;
use super::lineage::Lineage;
use super::{BackupError, Chunks, RETRY_FOR, Summary, Verifier};
use crate::entry::{EntryAck, EntryError};

const ERASURES_DROPPED: &str = "the cluster no longer remembers every user that was erased after this backup; erase them again";
const PROPOSAL_COMMANDS_MAX: usize = 64;
/// The number of an archive's records that a restore writes concurrently.
pub(super) const BATCH_RECORDS_MAX: usize = 64;
pub(super) const BATCH_BYTES: usize = 4 << 20;

/// What a restore did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The services whose data was replaced.
    pub services: Vec<String>,
    /// The number of access tokens that the restore added.
    pub tokens: u64,
    /// The number of entries that the restore wrote.
    pub entries: u64,
    /// The number of blocks that the restore stored. Later ones may have evicted earlier ones.
    pub blocks: u64,
    /// The number of entries and blocks that were not restored because their TTL had run out.
    pub expired: u64,
    /// Blocks that the cache did not admit, for their size, a quota or its policy.
    pub refused_blocks: u64,
    /// The number of entries and blocks that were left out because their user was erased after the backup.
    #[serde(default)]
    pub erased: u64,
    /// Set if erased users may have returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The metadata changes of a restore.
#[derive(Default)]
struct Plan {
    commands: Vec<Command>,
    /// For each domain of the archive that is restored, the generation that it gets.
    domains: Vec<Option<(Sharing, u64)>>,
    /// Whether a domain whose keys are unchanged keeps its blocks.
    keeps_blocks: bool,
    /// The domains that are not purged, so that their entries must be deleted.
    unpurged: BTreeSet<DomainTag>,
    report: Restored,
}

pub(super) fn incomplete(error: impl Display) -> BackupError {
    BackupError::Incomplete(error.to_string())
}

impl Plan {
    fn new(
        view: &View,
        manifest: &Manifest,
        service: Option<&str>,
        has_blocks: bool,
        revoked: &RevokedTokens,
    ) -> Result<Self, BackupError> {
        let mut plan = Self {
            keeps_blocks: !has_blocks,
            ..Self::default()
        };
        for domain in &manifest.domains {
            let has = |name: &str| domain.services.iter().any(|service| service.name == name);
            let restored = if service.is_none_or(has) {
                Some((domain.sharing.clone(), plan.add_domain(view, domain)?))
            } else {
                None
            };
            plan.domains.push(restored);
        }
        if plan.commands.is_empty()
            && let Some(name) = service
        {
            return Err(BackupError::Mismatch(format!("it has no service {name:?}")));
        }
        // Tokens are not restored into the cluster that made the backup: those that it lacks were revoked.
        if service.is_none() && view.cluster() != Some(manifest.cluster) {
            plan.add_tokens(view, manifest, revoked);
        }
        // A trial on a copy finds whatever the metadata would refuse.
        let mut trial = State::resume(view.clone());
        for (command, index) in plan.commands.iter().zip(view.applied_index() + 1..) {
            applied(trial.apply(index, command)).map_err(BackupError::Mismatch)?;
        }
        Ok(plan)
    }

    /// Returns the generation that the domain gets.
    fn add_domain(&mut self, view: &View, domain: &DomainRecord) -> Result<u64, BackupError> {
        let sharing = &domain.sharing;
        let lacking = || BackupError::Mismatch(format!("the cluster has no {}", sharing.label()));
        let keyring = view.services().keyring(sharing).ok_or_else(lacking)?;
        let mut generation = keyring.generation;
        if self.keeps_blocks && keyring.key_source() == domain.keys {
            self.unpurged.insert(keyring.tag(generation));
            self.remove_other_pins(view, domain);
        } else {
            self.commands.push(Command::DomainRestore {
                sharing: sharing.clone(),
                generation,
                keys: domain.keys,
            });
            generation = generation.saturating_add(1);
        }
        // Quotas are set after the pins, which may be older than the quota and exceed it.
        let mut quotas = Vec::new();
        for service in &domain.services {
            let name = &service.name;
            if view
                .services()
                .find(name)
                .is_none_or(|(found, _)| found != sharing)
            {
                let label = sharing.label();
                return Err(BackupError::Mismatch(format!(
                    "{name:?} is not part of {label}"
                )));
            }
            let set_quota = |quota, replaces| {
                Command::QuotaSet(QuotaSet {
                    service: name.clone(),
                    quota,
                    replaces,
                })
            };
            let present = view.access().quota(name).map(|quota| quota.written_index);
            self.commands.push(set_quota(None, present));
            quotas.push(set_quota(service.quota, None));
            self.commands.push(Command::StrategySet {
                service: name.clone(),
                strategy: service.strategy.clone(),
                options: service.options,
            });
            self.report.services.push(name.clone());
        }
        for (key, pin) in &domain.pins {
            self.commands.push(Command::PinSet(PinSet {
                pin: PinKey {
                    sharing: sharing.clone(),
                    key: *key,
                },
                bytes: Some(pin.bytes),
                at_unix_ms: pin.at_unix_ms,
            }));
        }
        self.commands.append(&mut quotas);
        Ok(generation)
    }

    /// Removes a domain's pins that the archive lacks.
    fn remove_other_pins(&mut self, view: &View, domain: &DomainRecord) {
        let archived = BTreeSet::from_iter(domain.pins.iter().map(|(key, _)| key));
        for (pin, record) in view.access().pins() {
            if pin.sharing == domain.sharing && !archived.contains(&pin.key) {
                self.commands.push(Command::PinSet(PinSet {
                    pin: pin.clone(),
                    bytes: None,
                    at_unix_ms: record.at_unix_ms,
                }));
            }
        }
    }

    fn add_tokens(&mut self, view: &View, manifest: &Manifest, revoked: &RevokedTokens) {
        for (digest, token) in &manifest.tokens {
            if view.access().token(digest).is_none() && !revoked.contains(digest, manifest.cluster)
            {
                self.report.tokens += 1;
                self.commands.push(Command::TokenSet(TokenSet {
                    digest: *digest,
                    name: token.name.clone(),
                    scopes: token.scopes.clone(),
                    expires_unix_ms: token.expires_unix_ms,
                    replaces: None,
                }));
            }
        }
    }
}

fn applied(outcome: Outcome) -> Result<(), String> {
    match outcome {
        Outcome::Applied(_) => Ok(()),
        Outcome::Refused(refusal) => Err(refusal.to_string()),
        Outcome::Stale(_) => Err("two changes of the same metadata conflict".to_owned()),
    }
}

/// Reads the records of an archive from a stream of its bytes.
struct Reader {
    chunks: Chunks,
    verifier: Verifier,
}

impl Reader {
    async fn read(&mut self) -> Result<Item, BackupError> {
        loop {
            if let Some(item) = self.verifier.next_item()? {
                return Ok(item);
            }
            let chunk = self.chunks.next().await;
            self.verifier
                .push(&chunk.ok_or(BackupError::Damaged("it is truncated"))??);
        }
    }
}

impl Archives {
    /// Checks that this node's entry budget holds its share of an archive's `kept` entries, or of one service's, beside those
    /// that the restore leaves.
    ///
    /// # Errors
    /// [`BackupError::Mismatch`] if it does not.
    pub async fn check_fit(
        &self,
        archive: &Summary,
        service: Option<&str>,
    ) -> Result<(), BackupError> {
        let restored = archive.kept_bytes.iter();
        let restored = restored
            .filter(|(names, _)| service.is_none_or(|it| names.iter().any(|name| name == it)));
        let (names, bytes): (Vec<_>, Vec<u64>) = restored.cloned().unzip();
        let names = names.concat();
        let bytes = bytes.into_iter().sum::<u64>();
        let local = &self.local;
        let domains = local.domains.load_full();
        let mut others: BTreeSet<_> = domains.iter().map(|(_, sharing, _)| sharing).collect();
        for (sharing, _) in names.iter().filter_map(|name| domains.find(name).ok()) {
            others.remove(sharing);
        }
        let locations = others
            .into_iter()
            .filter_map(|it| domains.location(it))
            .collect();
        let others = local
            .cache
            .kept_bytes(locations, self.request_deadline())
            .await;
        let others = others.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        let view = local.consensus.view();
        let counts = view.slots().counts().get(&self.local.me);
        let slots = counts.map_or(0, |counts| counts.owned + counts.following);
        let needed = bytes.saturating_mul(slots.into()) / u64::from(SLOT_COUNT);
        let budget = self.local.cache.budget().entry_bytes_max;
        if needed.saturating_add(others) > budget {
            return Err(BackupError::Mismatch(format!(
                "its entries need {needed} bytes on this node, other services keep {others}, and cache.entry_bytes_max is {budget}"
            )));
        }
        Ok(())
    }

    /// Replaces the data of the archive's services, or of one of them, with the archive's. The archive must have passed a
    /// [`Verifier`]: damage is found here too, but only after the present data is gone.
    ///
    /// A long list of blocks is kept in `spool` meanwhile. Unless the archive `has_blocks`, the services whose keys are unchanged keep
    /// theirs.
    ///
    /// # Errors
    /// [`BackupError::Incomplete`] once the cluster may have changed; any other before.
    pub async fn restore(
        &self,
        spool: &Path,
        chunks: Chunks,
        service: Option<&str>,
        has_blocks: bool,
    ) -> Result<Restored, BackupError> {
        let mut reader = Reader {
            chunks,
            verifier: Verifier::default(),
        };
        let Item::Manifest(manifest) = reader.read().await? else {
            return Err(BackupError::Damaged("a record is out of place"));
        };
        if self.plan.is_blocks_only() {
            let reason =
                "a block member cannot check that its entries fit; restore through a full member";
            return Err(BackupError::Mismatch(reason.to_owned()));
        }
        let view = self.backup_view().await?;
        let revoked = self.stores.revoked_tokens();
        let mut plan = Plan::new(&view, &manifest, service, has_blocks, &revoked)?;
        let domains = self.restore_metadata(&plan).await?;
        self.clear_entries(&plan.unpurged).await?;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut lineage = Lineage::new(self, spool);
        let mut erased = ErasedFilter::new(&self.stores, &manifest);
        loop {
            let item = reader.read().await.map_err(incomplete)?;
            let (index, expires_unix_ms) = match &item {
                Item::Entry(entry, ..) => (entry.domain, entry.expires_unix_ms),
                Item::Block(block, ..) => (block.domain, block.expires_unix_ms),
                Item::Manifest(_) | Item::End => break,
            };
            let Some(Some(domain)) = domains.get(index) else {
                continue;
            };
            let ttl_ms = expires_unix_ms.map(|at| at.saturating_sub(self.local.clock.unix().0));
            match item {
                _ if ttl_ms == Some(0) => plan.report.expired += 1,
                _ if erased.is_erased(&item) => plan.report.erased += 1,
                Item::Entry(entry, name, value) => {
                    // A client must not find a large value before its parts.
                    if value.starts_with(GUARD_MARK) {
                        restore_entries(&mut batch).await?;
                    }
                    batch_bytes += value.len();
                    batch.push(self.restore_entry(domain, entry, name, value, ttl_ms));
                    plan.report.entries += 1;
                }
                Item::Block(block, header, data) => {
                    restore_entries(&mut batch).await?;
                    lineage
                        .add(domain, block_put(&block, header, data, ttl_ms))
                        .await?;
                }
                Item::Manifest(_) | Item::End => break,
            }
            if batch.len() >= BATCH_RECORDS_MAX || batch_bytes >= BATCH_BYTES {
                restore_entries(&mut batch).await?;
                batch_bytes = 0;
            }
        }
        restore_entries(&mut batch).await?;
        lineage.finish().await?;
        plan.report.blocks = lineage.stored;
        plan.report.refused_blocks = lineage.refused;
        plan.report.warning = (!erased.is_complete).then(|| ERASURES_DROPPED.to_owned());
        Ok(plan.report)
    }

    /// Commits the plan, and waits until every member has dropped the old data, whose keys may be those of the new.
    async fn restore_metadata(&self, plan: &Plan) -> Result<Vec<Option<Domain>>, BackupError> {
        let local = &self.local;
        for commands in plan.commands.chunks(PROPOSAL_COMMANDS_MAX) {
            let outcomes = local
                .consensus
                .propose(commands.to_vec(), self.request_deadline());
            let outcomes = outcomes.await.map_err(incomplete)?;
            outcomes
                .into_iter()
                .try_for_each(applied)
                .map_err(incomplete)?;
        }
        if !self.stores.save_changes(self.request_deadline()).await {
            return Err(incomplete(
                "the metadata could not be saved for the next start",
            ));
        }
        let mut domains = Vec::new();
        for restored in &plan.domains {
            let Some((sharing, generation)) = restored else {
                domains.push(None);
                continue;
            };
            let confirmed = self
                .local
                .await_purge(sharing, *generation, self.request_deadline());
            confirmed.await.map_err(incomplete)?;
            let view = local.consensus.view();
            let tag = view
                .services()
                .keyring(sharing)
                .map(|keyring| keyring.tag(*generation));
            let domain = local
                .domains
                .load()
                .of(sharing)
                .filter(|domain| Some(domain.tag) == tag);
            domains.push(Some(
                domain.ok_or_else(|| incomplete(EntryError::DomainPurged))?,
            ));
        }
        Ok(domains)
    }

    async fn restore_entry(
        &self,
        domain: &Domain,
        entry: EntryRecord,
        name: Bytes,
        value: Bytes,
        ttl_ms: Option<u64>,
    ) -> Result<(), BackupError> {
        let mut key = Key::of(domain, &name);
        if let Some(namespace) = key.domain.last_chunk_mut::<16>() {
            *namespace = entry.namespace;
        }
        let class = if entry.is_kept {
            EntryClass::Kept
        } else {
            EntryClass::Cached
        };
        let until = self.local.clock.deadline(RETRY_FOR);
        loop {
            // The entries that these replace were deleted from disk, so `kept` ones use the strongest acknowledgement.
            let entries = self.entries.with_ack(if entry.is_kept {
                EntryAck::DiskIfWorking
            } else {
                EntryAck::All
            });
            let write =
                entries.restore(key.clone(), &value, class, ttl_ms, self.request_deadline());
            let Err(error) = write.await else {
                return Ok(());
            };
            let is_final = matches!(error, EntryError::Refused(_) | EntryError::DomainPurged);
            if is_final || !self.may_retry(until).await {
                return Err(incomplete(error));
            }
        }
    }
}

async fn restore_entries(
    batch: &mut Vec<impl Future<Output = Result<(), BackupError>>>,
) -> Result<(), BackupError> {
    join_all(batch.drain(..)).await.into_iter().collect()
}

fn block_put(
    block: &BlockRecord,
    header: BlockHeader,
    payload: Bytes,
    ttl_ms: Option<u64>,
) -> BlockPut {
    BlockPut {
        address: BlockAddress {
            key: BlockKey::from_bytes(block.key),
            run: BlockKey::from_bytes(block.run),
        },
        // A block cannot be its own parent.
        parent: block
            .parent
            .filter(|parent| *parent != block.key)
            .map(BlockKey::from_bytes),
        depth: block.depth.into(),
        header,
        payload,
        pin: match block.pin {
            PinKind::None => Pin::None,
            PinKind::Soft => Pin::Soft,
            PinKind::Hard => Pin::Hard,
        },
        ttl_ms,
    }
}
