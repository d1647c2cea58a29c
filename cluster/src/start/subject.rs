//! What a peer's request is about.
//!
//! A released node refuses frames of an unknown [`Kind`], so some subjects share one. This module tells them apart.

use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::frame::Kind;

use crate::membership::whereabouts;
use crate::{peers, prompt};

/// The subject of a request, which selects its handler.
#[derive(Clone, Copy, Debug)]
pub(super) enum Subject {
    Raft,
    Tenure,
    Entries,
    Blocks,
    Backup,
    Router,
    Prompts,
    Whereabouts,
    RateLoan,
}

impl Subject {
    /// Returns `None` if the message is not a request.
    pub(super) fn of(message: &PeerMessage) -> Option<Self> {
        Some(match message.kind {
            Kind::RaftAppend | Kind::RaftVote | Kind::Forward => Self::Raft,
            Kind::Tenure => Self::Tenure,
            Kind::Entry => Self::Entries,
            // A read of blocks has only a header.
            Kind::BlockRead if !message.payload.is_empty() => Self::Backup,
            Kind::BlockRead | Kind::BlockWrite | Kind::BlockAsk => Self::Blocks,
            Kind::Rate if message.header == peers::HEADER => Self::Router,
            Kind::Rate if message.header == prompt::HEADER => Self::Prompts,
            Kind::Rate if message.header == whereabouts::HEADER => Self::Whereabouts,
            Kind::Rate => Self::RateLoan,
            Kind::Hello
            | Kind::RaftSnapshot
            | Kind::Answer
            | Kind::Refusal
            | Kind::EntryNote
            | Kind::Mesh => return None,
        })
    }
}
