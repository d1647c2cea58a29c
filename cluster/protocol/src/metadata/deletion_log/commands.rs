//! Builds the commands that record deletions in the log.

use ultrakv_cache::{BlockAddress, EffectiveDomain, SALT_BYTES_MAX, UserId};
use ultrakv_wire::{DomainTag, Incarnation, NodeId};

use super::backlog::StoreKind;
use super::blocks::{BlockDeletion, key_prefix};
use super::erasures::{ErasedUser, GENERATIONS_MAX, erasures, names};
use super::readers::MemberStores;
use crate::metadata::change::Change;
use crate::metadata::{Command, Erasure, Keyring, View, released};

/// The most blocks in a record, which must fit in one Raft log entry together with the ids of 2 048 readers.
const RECORD_BLOCKS_MAX: usize = 2_048;

/// The erasure of one user.
#[derive(Clone, Debug)]
pub struct ErasureCommands {
    /// The commands that record it.
    pub commands: Vec<Command>,
    /// The blocks that it covers.
    pub erasures: Vec<Erasure>,
}

impl Command {
    /// The commands that record a deletion of blocks for the nodes that have not confirmed it.
    #[must_use]
    pub fn record_deletion(
        domain: DomainTag,
        addresses: &[BlockAddress],
        missed_by: &[NodeId],
        store: StoreKind,
    ) -> Vec<Self> {
        if missed_by.is_empty() {
            return Vec::new();
        }
        let record = |addresses: &[BlockAddress]| BlockDeletion {
            domain,
            missed_by: missed_by.to_vec(),
            store,
            keys: addresses.iter().map(|it| key_prefix(&it.key)).collect(),
        };
        let records = addresses.chunks(RECORD_BLOCKS_MAX).map(record);
        records.map(|it| Change::Delete(it).into()).collect()
    }

    /// The command that has every member drop a domain's blocks and cached entries.
    #[must_use]
    pub fn record_clearing(domain: DomainTag) -> Self {
        Change::Clear(domain).into()
    }
}

impl View {
    /// The erasure of a user of the service with this keyring. `unnamed_salt` derives the salt that model servers get from a service
    /// without named salts.
    #[must_use]
    pub fn record_erasure(
        &self,
        keyring: &Keyring,
        cache_salt: &str,
        unnamed_salt: fn(&EffectiveDomain) -> String,
        now_unix_ms: u64,
    ) -> ErasureCommands {
        let keys = keyring.key_source();
        let domain = keys.effective(cache_salt.as_bytes());
        let mut erasures = erasures(keyring, cache_salt);
        // The readers of a record derive all salts themselves.
        let fits_record = cache_salt.len() <= SALT_BYTES_MAX
            && unnamed_salt(&domain) == keys.unnamed_salt(cache_salt);
        if fits_record {
            let user = ErasedUser::new(keyring.secret(), cache_salt, now_unix_ms);
            let commands = vec![Change::Erase(user).into()];
            return ErasureCommands { commands, erasures };
        }
        // Any other erasure goes into the members' lists.
        let mut excluded = Vec::new();
        for keys in keyring.all_key_sources().take(GENERATIONS_MAX) {
            let salt = unnamed_salt(&keys.effective(cache_salt.as_bytes()));
            let unnamed = Erasure::new(UserId::of(&salt), None);
            if !erasures.contains(&unnamed) {
                erasures.push(unnamed);
            }
            excluded.extend(names(keys, cache_salt));
        }
        let mut commands = released::exclude_from_restores(&excluded, now_unix_ms);
        commands.extend(released::list_erasures(self, &erasures));
        ErasureCommands { commands, erasures }
    }

    /// The command that publishes a member's stores, unless the log has them or the member is no reader.
    #[must_use]
    pub fn publish_stores(
        &self,
        incarnation: Incarnation,
        stores: MemberStores,
    ) -> Option<Command> {
        let node = incarnation.node;
        if self.reader(node).is_none() || self.stores_of(node) == Some(&stores) {
            return None;
        }
        let change = Change::PublishStores {
            incarnation,
            stores,
        };
        Some(change.into())
    }

    /// The command with which the leader starts or ends the time for which former members stay readers, if one is due.
    #[must_use]
    pub fn expire_former_members(&self, now_unix_ms: u64) -> Option<Command> {
        let is_due = self.core.log.as_ref()?.readers.needs_expiry(now_unix_ms);
        is_due.then(|| Change::ExpireFormerMembers { now_unix_ms }.into())
    }
}
