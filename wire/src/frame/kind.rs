//! Frame kinds. The header type of each kind is defined by its user.

/// A frame's type, which determines its header. The order of the variants gives their numbers on the wire, so add new ones last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The first frame of a connection that stays open for many requests.
    Hello,
    /// A Raft leader's log entries or heartbeat.
    RaftAppend,
    /// Raft: a candidate requests a vote.
    RaftVote,
    /// Raft: a piece of a snapshot.
    RaftSnapshot,
    /// A request for the cluster's leader: commands to commit, a read index, or a join.
    Forward,
    /// A request to read block bytes.
    BlockRead,
    /// A request to write block bytes.
    BlockWrite,
    /// The response to a request.
    Answer,
    /// The request was understood and is refused.
    Refusal,
    /// A node requests a tenure from the leader.
    Tenure,
    /// Entry requests for a slot's owner.
    Entry,
    /// A replication message between a slot's replicas. It has no response.
    EntryNote,
    /// Block requests that transfer no block bytes.
    BlockAsk,
    /// A stream that carries the mesh of actors.
    Mesh,
    /// A node borrows rate-limit tokens for a client from the node that keeps the client's bucket.
    Rate,
}

impl Kind {
    /// Every kind, in order of its number.
    pub const ALL: [Self; 15] = [
        Self::Hello,
        Self::RaftAppend,
        Self::RaftVote,
        Self::RaftSnapshot,
        Self::Forward,
        Self::BlockRead,
        Self::BlockWrite,
        Self::Answer,
        Self::Refusal,
        Self::Tenure,
        Self::Entry,
        Self::EntryNote,
        Self::BlockAsk,
        Self::Mesh,
        Self::Rate,
    ];

    /// The number on the wire; a number once given is never given to another kind.
    #[must_use]
    #[expect(clippy::as_conversions, reason = "the discriminant of a small enum")]
    pub const fn number(self) -> u16 {
        self as u16 + 1
    }

    /// The kind of a number, if this build knows it.
    #[must_use]
    pub fn of(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.number() == number)
    }
}
