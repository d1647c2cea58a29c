//! Deletes the entries of domains whose blocks a restore keeps. A purge would drop both.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use ultrakv_actors::DomainTag;
use ultrakv_cluster_protocol::replica::{Key, OnlyIf};

use super::Archives;
use super::peer::Request;
use super::restore::{BATCH_RECORDS_MAX, incomplete};
use super::slots::UnreadSlots;
use super::{BackupError, RETRY_FOR};
use crate::entry::{EntryAck, EntryError};

impl Archives {
    pub(super) async fn clear_entries(
        &self,
        tags: &BTreeSet<DomainTag>,
    ) -> Result<(), BackupError> {
        if tags.is_empty() {
            return Ok(());
        }
        // A follower may hold cached entries that the owner has evicted, and so does not list.
        let view = self.local.consensus.view();
        let members = Vec::from_iter(view.members().full().map(|(node, _)| node));
        for tag in tags {
            let request = Request::DropCached(*tag);
            let calls = members.iter().map(|node| self.call_member(*node, &request));
            try_join_all(calls).await.map_err(incomplete)?;
        }
        let mut slots = UnreadSlots::all();
        while !slots.is_empty() {
            let mut entries = slots.read(self, None).await.map_err(incomplete)?;
            entries.retain(|entry| tags.contains(&entry.key.tag()));
            for batch in entries.chunks(BATCH_RECORDS_MAX) {
                try_join_all(batch.iter().map(|entry| self.clear_entry(&entry.key))).await?;
            }
        }
        Ok(())
    }

    async fn clear_entry(&self, key: &Key) -> Result<(), BackupError> {
        let until = self.local.clock.deadline(RETRY_FOR);
        let mut only_if = OnlyIf::Always;
        loop {
            let entries = self.entries.with_ack(EntryAck::DiskIfWorking);
            let deletion = entries.delete_key(key.clone(), only_if, self.request_deadline());
            let Err(error) = deletion.await else {
                return Ok(());
            };
            // Only a deletion that names its version removes a guarded value.
            if let (
                EntryError::Conflict {
                    version: Some(version),
                },
                OnlyIf::Always,
            ) = (&error, only_if)
            {
                only_if = OnlyIf::Version(*version);
                continue;
            }
            only_if = OnlyIf::Always;
            if matches!(error, EntryError::DomainPurged) || !self.may_retry(until).await {
                return Err(incomplete(error));
            }
        }
    }
}
