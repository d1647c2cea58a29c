//! Asks the voters where they reach the members whose names may be out of date.
//!
//! DNS caches keep a restarted container's old address for half a minute. One such member is found by its own dial, but two of them
//! cannot dial each other. A voter that has stayed has a connection to both, also if one of the two leads.
//! A dial verifies its peer's id, so a wrong address only costs time.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use ultrakv_cluster_transport::peer::{Caller as _, PeerMessage};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::local::LocalNode;
use crate::network::addresses::Whereabouts;

/// The header of requests and responses, with the version of their payload. A node of 0.3.0 refuses it as a malformed loan request.
pub(crate) const HEADER: &[u8] = b"\xa8where-v1";
const TIMEOUT: Duration = Duration::from_secs(1);

/// The members that are sought.
type Request = Vec<NodeId>;
/// Those that were found, with their addresses.
type Response = Vec<(NodeId, String)>;

/// Returns the addresses at which the other voters are connected to these members, as far as they respond.
pub(crate) async fn ask_voters(local: &LocalNode, nodes: &[NodeId]) -> Whereabouts {
    let mut voters = Vec::from_iter(local.consensus.status().voters.iter().map(|it| it.node));
    voters.retain(|voter| *voter != local.me);
    let responses = join_all(voters.into_iter().map(|voter| ask(local, voter, nodes))).await;
    responses.into_iter().flatten().flatten().collect()
}

async fn ask(local: &LocalNode, voter: NodeId, nodes: &[NodeId]) -> Option<Whereabouts> {
    let request = PeerMessage {
        kind: Kind::Rate,
        header: Bytes::from_static(HEADER),
        payload: rmp_serde::to_vec(nodes).ok()?.into(),
    };
    let transports = local.transports.as_ref()?;
    let response = transports.call(voter, request, local.clock.deadline(TIMEOUT));
    let found: Response = rmp_serde::from_slice(&response.await.ok()?.payload).ok()?;
    let parse = |(node, address): (NodeId, String)| Some((node, address.parse().ok()?));
    found.into_iter().map(parse).collect()
}

/// Returns the payload of the response to a request's payload; `None` if that is malformed.
pub(crate) fn respond(local: &LocalNode, request: &[u8]) -> Option<Bytes> {
    let quic = &local.transports.as_ref()?.quic;
    let nodes: Request = rmp_serde::from_slice(request).ok()?;
    let locate = |node| {
        quic.connected(node)
            .map(|(_, address)| (node, address.to_string()))
    };
    let found = Response::from_iter(nodes.into_iter().filter_map(locate));
    rmp_serde::to_vec(&found).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn messages_keep_their_golden_bytes() {
        golden::check_bytes("whereabouts.header", HEADER);
        golden::check::<Request>("whereabouts", rmp_serde::to_vec);
        golden::check::<Response>("whereabouts.response", rmp_serde::to_vec);
    }
}
