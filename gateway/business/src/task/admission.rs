//! Admission of users' work, all of which is in `kept` entries. None is evicted: new work is refused instead.

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::{EntryError, EntryRefusal};

use super::{TaskError, Tasks};

/// The most admissions at once. Each takes one of every shard's few permits for control commands.
pub(super) const ADMISSIONS_MAX: usize = 8;

impl Tasks {
    /// Refuses new work of this size if it would leave too little space to finish the work that was accepted.
    pub(crate) async fn admit(
        &self,
        service: &str,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let bytes = u64::try_from(bytes).map_err(|_| TaskError::TooLarge)?;
        let permit = tokio::time::timeout(
            self.inner.clock.remaining(deadline),
            self.inner.admissions.acquire(),
        );
        let _permit = permit
            .await
            .map_err(|_| EntryError::Request(RequestError::Deadline))?;
        let room = self
            .records()
            .cluster()
            .admin()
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
