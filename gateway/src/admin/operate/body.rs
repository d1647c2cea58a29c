//! The path parameters and request bodies of the cluster routes. Unknown fields are rejected.

use std::num::NonZeroU64;

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use serde::{Deserialize, Deserializer};
use ultrakv_cluster::{JobId, NodeId};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

/// The most seed addresses in a join request. It is generous: one that responds is enough.
const SEEDS_MAX: usize = 64;

/// The member id in the request path.
pub(super) struct NodePath(pub(super) NodeId);

impl<S: Send + Sync> FromRequestParts<S> for NodePath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let text = id(parts, state).await?;
        NodeId::parse(&text).map(Self).ok_or_else(|| {
            Problem::bad_request(
                "node_id_invalid",
                "the path does not contain a valid node id",
            )
            .param("id")
        })
    }
}

/// The job id in the request path.
pub(super) struct JobPath(pub(super) JobId);

impl<S: Send + Sync> FromRequestParts<S> for JobPath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let text = id(parts, state).await?;
        JobId::parse(&text).map(Self).ok_or_else(|| {
            Problem::bad_request("job_id_invalid", "the path does not contain a valid job id")
                .param("id")
        })
    }
}

async fn id<S: Send + Sync>(parts: &mut Parts, state: &S) -> Result<String, Problem> {
    let path = Path::<String>::from_request_parts(parts, state).await;
    path.map(|Path(text)| text).map_err(|rejection| {
        Problem::bad_request("path_invalid", rejection.body_text()).param("id")
    })
}

/// The options of a drain.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct DrainBody {
    /// Whether the node leaves the cluster once it is drained.
    #[serde(default)]
    pub(super) leave: bool,
    /// The job's transfer limit per node, in bytes per second; each node's own setting if omitted.
    #[serde(default)]
    #[schema(value_type = Option<u64>, minimum = 1)]
    throttle_bytes_per_second: Option<NonZeroU64>,
}

impl DrainBody {
    pub(super) fn throttle(&self) -> Option<u64> {
        self.throttle_bytes_per_second.map(NonZeroU64::get)
    }
}

/// The options of a rebalance.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RebalanceBody {
    /// The job's transfer limit per node, in bytes per second; each node's own setting if omitted.
    #[serde(default)]
    #[schema(value_type = Option<u64>, minimum = 1)]
    throttle_bytes_per_second: Option<NonZeroU64>,
}

impl RebalanceBody {
    pub(super) fn throttle(&self) -> Option<u64> {
        self.throttle_bytes_per_second.map(NonZeroU64::get)
    }
}

/// A job's new transfer limit.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ThrottleBody {
    /// The limit per node, in bytes per second; null for each node's own setting.
    #[serde(deserialize_with = "present")]
    #[schema(value_type = Option<u64>, minimum = 1, required = true)]
    throttle_bytes_per_second: Option<NonZeroU64>,
}

impl ThrottleBody {
    pub(super) fn throttle(&self) -> Option<u64> {
        self.throttle_bytes_per_second.map(NonZeroU64::get)
    }
}

/// Deserializes a field that is required but may be null, so that omitting it cannot remove a throttle by accident.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<NonZeroU64>, D::Error> {
    Option::deserialize(deserializer)
}

/// The members to join through.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JoinBody {
    /// Advertised addresses of members, such as `node-1:7802`; the first that responds is used.
    #[schema(min_items = 1, max_items = 64)]
    seeds: Vec<String>,
}

impl JoinBody {
    /// Returns the addresses of the members to join through.
    ///
    /// # Errors
    /// 400 if there are none, or too many.
    pub(super) fn seeds(self) -> Result<Vec<String>, Problem> {
        if (1..=SEEDS_MAX).contains(&self.seeds.len()) {
            return Ok(self.seeds);
        }
        let detail = format!("seeds must list 1 to {SEEDS_MAX} members");
        Err(Problem::bad_request("seeds_count", detail).param("seeds"))
    }
}
