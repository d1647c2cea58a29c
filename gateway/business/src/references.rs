//! A service's reference documents, such as a style guide or a price list. They lead each of its prompts, in one order on every
//! node, so their keys and values are computed once for the cluster.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::problem::Problem;

use crate::task::{Decision, RecordRef, TaskError, Tasks};

const DOCUMENTS_MAX: usize = 32;
/// The limit on all documents as JSON: about 60 000 tokens.
const BYTES_MAX: usize = 256 << 10;

/// What precedes each document's name in a system text.
const HEADING: &str = "Reference document ";

/// The quoted names of the documents in a system text, if it has any.
pub(crate) fn named_in(system: &str) -> Option<String> {
    let names = system
        .lines()
        .filter_map(|line| line.strip_prefix(HEADING)?.strip_suffix(':'));
    let names = Vec::from_iter(names.take(DOCUMENTS_MAX)).join(", ");
    (!names.is_empty()).then_some(names)
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(crate) name: String,
    pub(crate) content: String,
}

pub(crate) struct References<'a> {
    pub(crate) tasks: &'a Tasks,
    pub(crate) service: &'a str,
    pub(crate) deadline: Deadline,
}

impl References<'_> {
    const fn record(&self) -> RecordRef<'_> {
        RecordRef {
            service: self.service,
            name: "references",
            ttl_ms: None,
        }
    }

    /// The documents, oldest first, so that adding one keeps the prefix of the others.
    pub(crate) async fn list(&self) -> Result<Vec<Reference>, TaskError> {
        let stored = self.tasks.records().read(self.record(), self.deadline);
        Ok(stored.await?.unwrap_or_default())
    }

    /// Stores a document, or without content deletes it. Returns the number of documents.
    pub(crate) async fn set(&self, name: &str, content: Option<&str>) -> Result<usize, Problem> {
        let change = |stored: Option<Vec<Reference>>| {
            let mut all = stored.unwrap_or_default();
            let at = all
                .iter()
                .position(|it| it.name == name)
                .unwrap_or(all.len());
            all.retain(|it| it.name != name);
            if let Some(content) = content {
                let name = name.to_owned();
                let content = content.to_owned();
                all.insert(at, Reference { name, content });
            }
            let bytes = serde_json::to_vec(&all).map_or(usize::MAX, |json| json.len());
            match all.len() {
                count if count <= DOCUMENTS_MAX && bytes <= BYTES_MAX => {
                    Decision::Write(all, Some(count))
                }
                _ => Decision::Leave(None),
            }
        };
        let count = self
            .tasks
            .records()
            .change(self.record(), self.deadline, change);
        count.await?.ok_or_else(|| {
            let detail = format!("a service has at most {DOCUMENTS_MAX} reference documents, of {BYTES_MAX} bytes together");
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "references_full", detail)
        })
    }

    /// A system text with the documents before it.
    pub(crate) async fn before(&self, system: Option<String>) -> Result<Option<String>, TaskError> {
        let documents = self.list().await?;
        if documents.is_empty() {
            return Ok(system);
        }
        let mut text =
            "Use the facts and the style of these reference documents where they apply.\n\n"
                .to_owned();
        for Reference { name, content } in documents {
            text += &format!(
                "{HEADING}{name:?}:\n{}\nEnd of {name:?}.\n\n",
                content.trim()
            );
        }
        Ok(Some(text + system.as_deref().unwrap_or_default()))
    }
}
