//! The store of a service's workflow definitions.

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_services::workflow::Definition;

use crate::task::{Decision, RecordRef, TaskError, TaskId, Tasks};

/// Most workflows that a service keeps.
pub const WORKFLOWS_MAX: usize = 200;

/// A workflow that is kept.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Kept {
    /// Its name in routes.
    pub id: TaskId,
    /// What it does.
    pub definition: Definition,
    /// When it was made, in Unix milliseconds.
    pub created_ms: u64,
    /// How often it was run.
    pub runs: u64,
    /// Its last run.
    pub last_run: Option<TaskId>,
}

/// The workflows of all services.
#[derive(Clone)]
pub struct Shelf {
    tasks: Tasks,
}

impl Shelf {
    /// The shelf beside a task store.
    #[must_use]
    pub const fn new(tasks: Tasks) -> Self {
        Self { tasks }
    }

    /// Keeps a workflow.
    ///
    /// # Errors
    /// [`TaskError::ShelfFull`], or when the cluster does not answer for its entries.
    pub async fn add(
        &self,
        service: &str,
        definition: Definition,
        deadline: Deadline,
    ) -> Result<Kept, TaskError> {
        let kept = Kept {
            id: TaskId::draw(),
            definition,
            created_ms: self.tasks.now_ms(),
            runs: 0,
            last_run: None,
        };
        let name = name(kept.id);
        let records = self.tasks.records();
        let put = records.change(
            place(service, &name),
            deadline,
            |found: Option<Kept>| match found {
                None => Decision::Write(kept.clone(), ()),
                Some(_) => Decision::Leave(()),
            },
        );
        put.await?;
        let listed = records.change(index(service), deadline, |found: Option<Vec<TaskId>>| {
            let mut ids = found.unwrap_or_default();
            if ids.contains(&kept.id) {
                return Decision::Leave(true);
            }
            if ids.len() >= WORKFLOWS_MAX {
                return Decision::Leave(false);
            }
            ids.push(kept.id);
            Decision::Write(ids, true)
        });
        if listed.await? {
            return Ok(kept);
        }
        records.delete(place(service, &name), deadline).await?;
        Err(TaskError::ShelfFull)
    }

    /// A workflow.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or when the cluster does not answer for its entries.
    pub async fn get(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Kept, TaskError> {
        let name = name(id);
        let found = self.tasks.records().read(place(service, &name), deadline);
        found.await?.ok_or(TaskError::WorkflowMissing)
    }

    /// All workflows of a service, the newest first.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn list(&self, service: &str, deadline: Deadline) -> Result<Vec<Kept>, TaskError> {
        let ids: Option<Vec<TaskId>> = self.tasks.records().read(index(service), deadline).await?;
        let ids = ids.unwrap_or_default();
        let read = ids.iter().rev().map(|id| self.get(service, *id, deadline));
        let mut all = Vec::with_capacity(ids.len());
        for kept in join_all(read).await {
            match kept {
                Ok(kept) => all.push(kept),
                // Deleted at this moment.
                Err(TaskError::WorkflowMissing) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// Notes that a workflow runs.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or when the cluster does not answer for its entries.
    pub async fn note_run(
        &self,
        service: &str,
        (id, run): (TaskId, TaskId),
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = name(id);
        let records = self.tasks.records();
        let noted =
            records.change(
                place(service, &name),
                deadline,
                |found: Option<Kept>| match found {
                    Some(kept) if kept.last_run == Some(run) => Decision::Leave(true),
                    Some(mut kept) => {
                        kept.runs += 1;
                        kept.last_run = Some(run);
                        Decision::Write(kept, true)
                    }
                    None => Decision::Leave(false),
                },
            );
        if noted.await? {
            Ok(())
        } else {
            Err(TaskError::WorkflowMissing)
        }
    }

    /// Deletes a workflow; its runs stay until their time is over.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or when the cluster does not answer for its entries.
    pub async fn delete(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Kept, TaskError> {
        let kept = self.get(service, id, deadline).await?;
        let records = self.tasks.records();
        let taken = records.change(index(service), deadline, |found: Option<Vec<TaskId>>| {
            let mut ids = found.unwrap_or_default();
            ids.retain(|known| *known != id);
            Decision::Write(ids, ())
        });
        taken.await?;
        records.delete(place(service, &name(id)), deadline).await?;
        Ok(kept)
    }
}

fn name(id: TaskId) -> String {
    format!("workflow/{id}")
}

const fn place<'a>(service: &'a str, name: &'a str) -> RecordRef<'a> {
    RecordRef {
        service,
        name,
        ttl_ms: None,
    }
}

const fn index(service: &str) -> RecordRef<'_> {
    place(service, "workflows")
}
