//! Admission and listing of users' work, all of which is in `kept` entries. None is evicted: new work is refused instead.

use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::{ClusterHandle, EntryError, EntryRefusal};

use crate::task::{TaskError, Tasks};

const SCAN_COUNT: usize = 4_096;

impl Tasks {
    /// Refuses new work of this size if it would leave too little space to finish the work that was accepted.
    pub(crate) async fn admit(
        &self,
        service: &str,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let bytes = u64::try_from(bytes).map_err(|_| TaskError::TooLarge)?;
        let room = self
            .records()
            .cluster()
            .room_to_keep(service, bytes, deadline);
        let room = room.await.map_err(EntryError::from)?;
        let mut fits = room.is_enough;
        for other in &room.crowded_services {
            let (open, _) = self.totals(other, deadline).await?;
            fits &= open == 0;
        }
        fits.then_some(())
            .ok_or(TaskError::Entry(EntryRefusal::Full.into()))
    }
}

/// What `select` makes of the names of a domain's entries, in no particular order.
pub(crate) async fn scan<T>(
    cluster: &ClusterHandle,
    domain: &Domain,
    select: impl Fn(&[u8]) -> Option<T>,
    deadline: Deadline,
) -> Result<Vec<T>, EntryError> {
    let mut selected = Vec::new();
    let mut cursor = 0;
    loop {
        let (next, names) = cluster
            .entry_scan(domain, cursor, SCAN_COUNT, deadline)
            .await?;
        selected.extend(names.iter().filter_map(|name| select(name)));
        if next == 0 {
            return Ok(selected);
        }
        cursor = next;
    }
}
