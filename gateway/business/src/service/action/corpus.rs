//! The `corpus` action: stores, lists and deletes documents, and searches them for near-duplicates.

use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::THRESHOLD_DEFAULT;

use super::{Action, ActionSignature, Call, Reply};
use crate::corpus::{self, Document};
use crate::service::not_found;

const LIMIT_DEFAULT: usize = 100;
/// What a document takes besides its text: its entry, and its postings.
const OVERHEAD_BYTES: usize = 1_024;

pub(super) struct Corpus;

#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum Operation {
    Add {
        documents: Vec<Document>,
    },
    Delete {
        id: String,
    },
    Read {
        id: String,
    },
    List {
        page: Option<usize>,
        limit: Option<usize>,
    },
    Search {
        text: String,
        threshold: Option<f64>,
        limit: Option<usize>,
    },
}

impl Action for Corpus {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["do"],
            optional: &["documents", "id", "text", "threshold", "limit", "page"],
            result_fields: &[
                "added",
                "replaced",
                "deleted",
                "matches",
                "compared",
                "truncated",
                "documents",
                "total",
                "page",
                "limit",
                "pages",
                "id",
                "content",
            ],
        }
    }

    fn takes_files(&self) -> bool {
        true
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let corpus =
                corpus::Corpus::of(&call.state.cluster, &call.caller.service, call.deadline)?;
            Ok(Reply::Data(match call.parameters()? {
                Operation::Add { documents } => add(&call, &corpus, documents).await?,
                Operation::Read { id } => json!(corpus.get(&id).await?.ok_or_else(not_found)?),
                Operation::List { page, limit } => {
                    list(
                        &corpus,
                        page.unwrap_or(1).max(1),
                        limit.unwrap_or(LIMIT_DEFAULT).max(1),
                    )
                    .await?
                }
                Operation::Delete { id } => {
                    json!({"deleted": corpus.change([(id, None)].into()).await?})
                }
                Operation::Search {
                    text,
                    threshold,
                    limit,
                } => {
                    let mut found = corpus
                        .search(text, threshold.unwrap_or(THRESHOLD_DEFAULT))
                        .await?;
                    found.matches.truncate(limit.unwrap_or(usize::MAX));
                    json!(found)
                }
            }))
        }
        .boxed()
    }
}

async fn add(
    call: &Call,
    corpus: &corpus::Corpus,
    documents: Vec<Document>,
) -> Result<Value, Problem> {
    let count = documents.len();
    let bytes = documents
        .iter()
        .map(|it| it.content.len() + OVERHEAD_BYTES)
        .sum();
    let wanted = BTreeMap::from_iter(documents.into_iter().map(|it| (it.id, Some(it.content))));
    if wanted.len() < count {
        return Err(
            Problem::bad_request("field_invalid", "`documents`: two have the same id")
                .param("documents"),
        );
    }
    call.state
        .tasks
        .admit(&call.caller.service, bytes, call.deadline)
        .await?;
    let replaced = corpus.change(wanted).await?;
    Ok(json!({"added": count - replaced, "replaced": replaced}))
}

async fn list(corpus: &corpus::Corpus, page: usize, limit: usize) -> Result<Value, Problem> {
    let keys = corpus.keys().await?;
    let documents = corpus
        .list(keys.chunks(limit).nth(page - 1).unwrap_or_default())
        .await?;
    let pages = keys.len().div_ceil(limit);
    Ok(
        json!({"documents": documents, "total": keys.len(), "page": page, "limit": limit, "pages": pages}),
    )
}
