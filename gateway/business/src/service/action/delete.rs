//! The `delete` action: deletes a value that a route's `keep` has stored.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply};
use crate::service::store::ServiceStore;

pub(super) struct Delete;

#[derive(Deserialize)]
struct Parameters {
    name: String,
}

impl Action for Delete {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["name"],
            optional: &[],
            result_fields: &["deleted"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let Parameters { name } = call.parameters()?;
            let store = ServiceStore::of(&call.state.cluster, &call.caller.service, call.deadline)?;
            let existed = store.delete(&name).await?;
            Ok(Reply::Data(json!({"deleted": u8::from(existed)})))
        }
        .boxed()
    }
}
