//! Lists the names of a domain's entries.

use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_cluster::{ClusterHandle, EntryError};

const SCAN_COUNT: usize = 4_096;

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
            .entries()
            .scan((domain, EntrySlots::All), cursor, SCAN_COUNT, deadline)
            .await?;
        selected.extend(names.iter().filter_map(|name| select(name)));
        if next == 0 {
            return Ok(selected);
        }
        cursor = next;
    }
}
