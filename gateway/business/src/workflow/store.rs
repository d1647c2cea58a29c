//! The store of a service's workflow definitions.

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_services::workflow::Definition;

use crate::task::{Decision, RecordRef, TaskError, TaskId, Tasks};

/// Most workflows that a service keeps.
pub(crate) const WORKFLOWS_MAX: usize = 200;

/// A stored workflow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredWorkflow {
    /// The workflow's id.
    pub id: TaskId,
    /// The workflow's definition.
    pub definition: Definition,
    /// When the workflow was created, in Unix milliseconds.
    pub created_ms: u64,
    /// How often the workflow was run.
    pub runs: u64,
    /// The workflow's last run.
    pub last_run: Option<TaskId>,
}

/// The workflows of all services.
#[derive(Clone)]
pub(crate) struct WorkflowStore {
    tasks: Tasks,
}

impl WorkflowStore {
    /// Creates a workflow store that uses a task store's records.
    #[must_use]
    pub(crate) const fn new(tasks: Tasks) -> Self {
        Self { tasks }
    }

    /// Stores a workflow.
    ///
    /// # Errors
    /// [`TaskError::ShelfFull`], or if the entry store is unavailable.
    pub(crate) async fn add(
        &self,
        service: &str,
        definition: Definition,
        deadline: Deadline,
    ) -> Result<StoredWorkflow, TaskError> {
        let stored = StoredWorkflow {
            id: TaskId::draw(),
            definition,
            created_ms: self.tasks.now_ms(),
            runs: 0,
            last_run: None,
        };
        let name = name(stored.id);
        let records = self.tasks.records();
        let put = records.change(
            record_ref(service, &name),
            deadline,
            |found: Option<StoredWorkflow>| match found {
                None => Decision::Write(stored.clone(), ()),
                Some(_) => Decision::Leave(()),
            },
        );
        put.await?;
        let listed = records.change(index(service), deadline, |found: Option<Vec<TaskId>>| {
            let mut ids = found.unwrap_or_default();
            if ids.contains(&stored.id) {
                return Decision::Leave(true);
            }
            if ids.len() >= WORKFLOWS_MAX {
                return Decision::Leave(false);
            }
            ids.push(stored.id);
            Decision::Write(ids, true)
        });
        if listed.await? {
            return Ok(stored);
        }
        records.delete(record_ref(service, &name), deadline).await?;
        Err(TaskError::ShelfFull)
    }

    /// Reads a workflow.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or if the entry store is unavailable.
    pub(crate) async fn get(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<StoredWorkflow, TaskError> {
        let name = name(id);
        let found = self
            .tasks
            .records()
            .read(record_ref(service, &name), deadline);
        found.await?.ok_or(TaskError::WorkflowMissing)
    }

    /// All workflows of a service, the newest first.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub(crate) async fn list(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<Vec<StoredWorkflow>, TaskError> {
        let ids: Option<Vec<TaskId>> = self.tasks.records().read(index(service), deadline).await?;
        let ids = ids.unwrap_or_default();
        let read = ids.iter().rev().map(|id| self.get(service, *id, deadline));
        let mut all = Vec::with_capacity(ids.len());
        for stored in join_all(read).await {
            match stored {
                Ok(stored) => all.push(stored),
                // Deleted at this moment.
                Err(TaskError::WorkflowMissing) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// Records a new run of a workflow.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or if the entry store is unavailable.
    pub(crate) async fn note_run(
        &self,
        service: &str,
        (id, run): (TaskId, TaskId),
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = name(id);
        let records = self.tasks.records();
        let recorded = records.change(
            record_ref(service, &name),
            deadline,
            |found: Option<StoredWorkflow>| match found {
                Some(stored) if stored.last_run == Some(run) => Decision::Leave(true),
                Some(mut stored) => {
                    stored.runs += 1;
                    stored.last_run = Some(run);
                    Decision::Write(stored, true)
                }
                None => Decision::Leave(false),
            },
        );
        if recorded.await? {
            Ok(())
        } else {
            Err(TaskError::WorkflowMissing)
        }
    }

    /// Deletes a workflow; its runs stay until they expire.
    ///
    /// # Errors
    /// [`TaskError::WorkflowMissing`], or if the entry store is unavailable.
    pub(crate) async fn delete(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<StoredWorkflow, TaskError> {
        let stored = self.get(service, id, deadline).await?;
        let records = self.tasks.records();
        let taken = records.change(index(service), deadline, |found: Option<Vec<TaskId>>| {
            let mut ids = found.unwrap_or_default();
            ids.retain(|known| *known != id);
            Decision::Write(ids, ())
        });
        taken.await?;
        records
            .delete(record_ref(service, &name(id)), deadline)
            .await?;
        Ok(stored)
    }
}

fn name(id: TaskId) -> String {
    format!("workflow/{id}")
}

const fn record_ref<'a>(service: &'a str, name: &'a str) -> RecordRef<'a> {
    RecordRef {
        service,
        name,
        ttl_ms: None,
    }
}

const fn index(service: &str) -> RecordRef<'_> {
    record_ref(service, "workflows")
}
