//! Reads guarded values for a backup. A large value is read together with its parts, which a later write of its key would delete.

use futures::future::BoxFuture;
use ultrakv_actors::Deadline;
use ultrakv_cluster::backup::{BackupError, GuardedValues};
use ultrakv_cluster::entry::Key;
use ultrakv_cluster::{EntryAck, EntryFound};
use ultrakv_gateway_core::problem::Problem;

use super::{DATABASES, Name, OPTIONS, PARTS, Parts, RECORDS, Store};
use crate::KvState;

impl GuardedValues for KvState {
    fn internal_domains(&self, service: &str) -> Vec<[u8; 32]> {
        let entries = self.cluster.entries(EntryAck::All);
        let deadline = self.clock.deadline(self.settings.limits.request_timeout);
        let store = Store::new(self, &entries, service, deadline);
        let domains = [RECORDS, PARTS]
            .into_iter()
            .flat_map(|space| store.domain(space));
        domains.map(|domain| Key::of(&domain, &[]).domain).collect()
    }

    fn read<'a>(
        &'a self,
        service: &'a str,
        key: &'a Key,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<Vec<(Key, EntryFound)>, BackupError>> {
        Box::pin(async move {
            let entries = self.cluster.entries(self.default_ack(service));
            let read = Store::new(self, &entries, service, deadline)
                .entries_of(key)
                .await;
            read.map_err(|problem| BackupError::Unavailable(problem.body(None).detail.to_string()))
        })
    }
}

impl Store<'_> {
    /// Returns the parts of a key's value, and then its own entry. A value that has lost a part is left out.
    async fn entries_of(&self, key: &Key) -> Result<Vec<(Key, EntryFound)>, Problem> {
        let is_domain = |space: &u8| {
            self.domain(*space)
                .is_ok_and(|it| Key::of(&it, &[]).domain == key.domain)
        };
        let Some(space) = (0..DATABASES).chain([OPTIONS]).find(is_domain) else {
            return Ok(Vec::new());
        };
        let name: Name = (space, key.name.to_vec().into());
        let domain = self.domain(PARTS)?;
        let mut incomplete = None;
        while let Some(head) = self
            .read_one(&name)
            .await?
            .filter(|it| Some(it.version) != incomplete)
        {
            let names = Vec::from_iter(Parts::of(&head.value).into_iter().flat_map(Parts::names));
            if let Some(parts) = Option::<Vec<_>>::from_iter(self.peek(&names).await?) {
                let keys = names.iter().map(|name| Key::of(&domain, &name.1));
                return Ok(keys.zip(parts).chain([(key.clone(), head)]).collect());
            }
            if self.is_late() {
                return Err(Problem::deadline());
            }
            incomplete = Some(head.version);
        }
        Ok(Vec::new())
    }
}
