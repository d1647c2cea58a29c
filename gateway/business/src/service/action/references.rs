//! The `references` action: stores, lists and deletes the documents that lead a service's prompts.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply};

pub(super) struct References;

#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum Operation {
    Put { name: String, content: String },
    Delete { name: String },
    List,
}

impl Action for References {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["do"],
            optional: &["name", "content"],
            result_fields: &["name", "references", "total"],
        }
    }

    fn takes_files(&self) -> bool {
        true
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let references = call.references();
            let (name, content) = match call.parameters()? {
                Operation::Put { name, content } => (name, Some(content)),
                Operation::Delete { name } => (name, None),
                Operation::List => {
                    let all = references.list().await?;
                    return Ok(Reply::Data(json!({"total": all.len(), "references": all})));
                }
            };
            ultrakv_gateway_core::edge::audit_this();
            let total = references.set(&name, content.as_deref()).await?;
            Ok(Reply::Data(json!({"name": name, "total": total})))
        }
        .boxed()
    }
}
