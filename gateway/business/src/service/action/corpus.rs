//! The `corpus` action: stores documents, deletes them, and searches them for near-duplicates.

use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::THRESHOLD_DEFAULT;

use super::{Action, ActionSignature, Call, Reply};
use crate::corpus::{self, Document};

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
            optional: &["documents", "id", "text", "threshold", "limit"],
            result_fields: &[
                "added",
                "replaced",
                "deleted",
                "matches",
                "compared",
                "truncated",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let corpus =
                corpus::Corpus::of(&call.state.cluster, &call.caller.service, call.deadline)?;
            Ok(Reply::Data(match call.parameters()? {
                Operation::Add { documents } => {
                    let count = documents.len();
                    let wanted = BTreeMap::from_iter(
                        documents.into_iter().map(|it| (it.id, Some(it.content))),
                    );
                    if wanted.len() < count {
                        return Err(Problem::bad_request(
                            "field_invalid",
                            "`documents`: two have the same id",
                        )
                        .param("documents"));
                    }
                    let replaced = corpus.change(wanted).await?;
                    json!({"added": count - replaced, "replaced": replaced})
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
