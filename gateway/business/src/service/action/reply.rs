//! The actions `reply` and `not_built`.
//!
//! `reply` does no work: the profile builds the response from the request, the stored value that was found, and its own data.
//! `not_built` reports that a documented route is not implemented yet.

use axum::http::StatusCode;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply, ReplyKind};

/// The `reply` action: responds with the `data` that the route's profile gives, and does nothing else.
pub(super) struct Plain;

/// The `not_built` action: responds 501 for a route that is documented but not implemented.
pub(super) struct NotBuilt;

impl Action for NotBuilt {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["instead"],
            optional: &[],
            result_fields: &["nothing"],
        }
    }

    fn reply_kind(&self, _with: &Value) -> ReplyKind {
        ReplyKind::NotImplemented
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let detail = "this route is documented but not implemented yet";
            let instead = call.with.get("instead").and_then(Value::as_str);
            let instead = instead.unwrap_or_default().to_owned();
            Err(Problem::new(StatusCode::NOT_IMPLEMENTED, "not_built", detail).hint(instead))
        }
        .boxed()
    }
}

impl Action for Plain {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["data"],
            result_fields: &["data"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move { Ok(Reply::Data(json!({"data": call.with.get("data")}))) }.boxed()
    }
}
