//! Decides between two incarnations of one peer. A new one is a restart or a move, unless the one before it still answers: then it
//! is a duplicate, such as a cloned machine, and is refused.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use quinn::Connection;
use tokio::time::sleep;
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
    let registered = Vec::from_iter(shared.book.addresses(node).into_iter().map(canonical));
    let known = peer.refusal.lock().filter(|refusal| refusal.boot == boot);
    let original = match known {
        _ if others.is_empty() => None,
        // One late answer of the original must not let in a process that is known to be its duplicate.
        Some(known) if registered.contains(&known.duplicate.original) => {
            Some(known.duplicate.original)
        }
        _ => {
            let dialled = outgoing.map(|connection| canonical(connection.remote_address()));
            let search = Search {
                shared,
                node,
                boot,
                registered,
                others: &others,
            };
            search.find_original(dialled).await
        }
    };
    let Some(original) = original else {
        peer.refusal.lock().take_if(|refusal| refusal.boot == boot);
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

/// The search for an incarnation of `node` other than `boot`.
struct Search<'a> {
    shared: &'a Arc<Shared>,
    node: NodeId,
    boot: BootId,
    registered: Vec<SocketAddr>,
    /// The open connections of other incarnations.
    others: &'a [Connection],
}

impl Search<'_> {
    /// Returns where another incarnation answers. Whichever has the node's registered address wins. The node was last `dialled` at
    /// an address that may be another.
    async fn find_original(&self, dialled: Option<SocketAddr>) -> Option<SocketAddr> {
        let received = |connection: &Connection| connection.stats().udp_rx.datagrams;
        let before = Vec::from_iter(self.others.iter().map(received));
        let mut addresses = BTreeSet::from_iter(self.registered.iter().copied());
        addresses.extend(dialled);
        let mut dials = FuturesUnordered::new();
        for address in addresses {
            dials.push(handshake(self.shared, address, Some(self.node)));
        }
        let mut elsewhere = None;
        let decided = async {
            while let Some(dialled) = dials.next().await {
                let Ok((_, connection, hello)) = dialled else {
                    continue;
                };
                connection.close(code::SUPERSEDED, b"only the hello was wanted");
                let address = canonical(connection.remote_address());
                if hello.boot == self.boot {
                    return None;
                }
                if self.registered.contains(&address) {
                    return Some(address);
                }
                elsewhere = Some(address);
            }
            std::future::pending().await
        };
        tokio::select! {
            original = decided => return original,
            _ = join_all(self.others.iter().map(Connection::closed)) => return None,
            () = sleep(ANSWER_WITHIN) => {}
        }
        // A busy node may be late with a handshake, but it still acknowledges packets.
        let mut others = self.others.iter().zip(before);
        let heard =
            others.find(|(it, before)| it.close_reason().is_none() && received(it) > *before);
        elsewhere.or_else(|| heard.map(|(connection, _)| canonical(connection.remote_address())))
    }
}

fn member_there(original: &str) -> Refused {
    let message = format!("{original} has the same certificate, and still answers");
    refused(MEMBER_THERE, message, errors::hint(MEMBER_THERE))
}
