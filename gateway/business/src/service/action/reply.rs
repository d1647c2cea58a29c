//! `reply`: does nothing, so that the answer is what the profile says, out of the request, of what was found and of the data
//! that the profile gives it. `not_built`: says that
//! a documented route is not there yet.

use axum::http::StatusCode;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply, ReplyKind};

/// `reply`.
pub(super) struct Plain;

/// `not_built`.
pub(super) struct NotBuilt;

impl Action for NotBuilt {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["instead"],
            takes: &[],
            tells: &["nothing"],
        }
    }

    fn form(&self, _with: &Value) -> ReplyKind {
        ReplyKind::Unbuilt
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
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &["data"],
            tells: &["data"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move { Ok(Reply::Data(json!({"data": call.with.get("data")}))) }.boxed()
    }
}
