//! Decides between two incarnations of one peer. A new one is a restart or a move, unless the one before it still answers: then it
//! is a duplicate, such as a cloned machine, and is refused.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use quinn::Connection;
use tokio::time::timeout;
use ultrakv_actors::BootId;
use ultrakv_actors::clock::Now;
use ultrakv_base::errors;
use ultrakv_wire::NodeId;

use super::link::{canonical, handshake};
use super::{Shared, code};
use crate::address_book::Duplicate;
use crate::hello::refused;
use crate::peer::Refused;

/// The code with which a duplicate is refused.
pub(super) const MEMBER_THERE: &str = "member_there";
/// How long the earlier incarnation has to answer. Only a peer that moves before its old connections have timed out waits for this.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// How long a duplicate is reported after its last attempt.
const REPORTED_FOR_MS: u64 = 10_000;

/// The last duplicate of a peer that was refused.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    boot: BootId,
    duplicate: Duplicate,
    at: Now,
}

impl Refusal {
    pub(super) fn if_recent(self, now: Now) -> Option<Duplicate> {
        (now.0.saturating_sub(self.at.0) < REPORTED_FOR_MS).then_some(self.duplicate)
    }
}

/// What a QUIC transport knows of its peers' incarnations. The default knows nothing, and admits all.
#[derive(Clone, Default)]
pub struct Incarnations(pub(super) Weak<Shared>);

impl Incarnations {
    /// Admits an incarnation of a peer, and closes the connections of all others.
    ///
    /// # Errors
    /// If another incarnation still answers.
    pub async fn admit(&self, node: NodeId, boot: BootId) -> Result<(), Refused> {
        match self.0.upgrade() {
            Some(shared) => admit(&shared, node, boot, None).await,
            None => Ok(()),
        }
    }
}

impl std::fmt::Debug for Incarnations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incarnations").finish_non_exhaustive()
    }
}

/// As [`Incarnations::admit`]. A duplicate is reported if it is known where it has dialled `from`.
pub(super) async fn admit(
    shared: &Arc<Shared>,
    node: NodeId,
    boot: BootId,
    from: Option<SocketAddr>,
) -> Result<(), Refused> {
    if node == shared.me() {
        let is_this = boot == shared.hello.boot;
        return is_this
            .then_some(())
            .ok_or_else(|| member_there("this node"));
    }
    let peer = shared.peer(node);
    let outgoing = peer.connection_to_other(boot);
    let mut others = shared.inbound.of_others(node, boot);
    others.extend(outgoing.clone());
    others.retain(|connection| connection.close_reason().is_none());
    if others.is_empty() {
        return Ok(());
    }
    // One late answer of the original must not let in a process that is known to be its duplicate.
    let known = peer.refusal.lock().filter(|refusal| refusal.boot == boot);
    let original = if let Some(known) = known {
        Some(known.duplicate.original)
    } else {
        let dialled = outgoing.map(|connection| vec![connection.remote_address()]);
        let addresses = dialled.unwrap_or_else(|| shared.book.addresses(node));
        let answer = first_answer(shared, node, addresses, &others).await;
        answer.and_then(|(address, answering)| (answering != boot).then_some(address))
    };
    let Some(original) = original else {
        for connection in others {
            connection.close(code::SUPERSEDED, b"the peer started again");
        }
        return Ok(());
    };
    if let Some(address) = from.map(canonical) {
        if known.is_none() {
            tracing::warn!(code = MEMBER_THERE, peer = %node, %address, %original, "refused a second process with a member's certificate");
        }
        *peer.refusal.lock() = Some(Refusal {
            boot,
            duplicate: Duplicate { address, original },
            at: shared.clock.now(),
        });
    }
    Err(member_there(&format!("the node at {original}")))
}

/// Dials the node at these addresses, and returns the first that answers with its incarnation. It gives up when `connections` have
/// all ended.
async fn first_answer(
    shared: &Arc<Shared>,
    node: NodeId,
    addresses: Vec<SocketAddr>,
    connections: &[Connection],
) -> Option<(SocketAddr, BootId)> {
    let mut dials = FuturesUnordered::new();
    for address in addresses {
        dials.push(handshake(shared, address, Some(node)));
    }
    let answered = async {
        while let Some(dialled) = dials.next().await {
            if let Ok((_, connection, hello)) = dialled {
                connection.close(code::SUPERSEDED, b"only the hello was wanted");
                return Some((canonical(connection.remote_address()), hello.boot));
            }
        }
        None
    };
    tokio::select! {
        answer = timeout(ANSWER_WITHIN, answered) => answer.ok().flatten(),
        _ = join_all(connections.iter().map(Connection::closed)) => None,
    }
}

fn member_there(original: &str) -> Refused {
    let message = format!("{original} has the same certificate, and still answers");
    refused(MEMBER_THERE, message, errors::hint(MEMBER_THERE))
}
