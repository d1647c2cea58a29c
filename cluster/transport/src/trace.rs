//! Propagates a client request's trace context and request id to other nodes, for their logs.
//!
//! Both are task-local instead of being passed as arguments, so that the code between a listener and a transport need not handle
//! them. Use [`within`] for a request's task, and [`propagate`] for the tasks that it spawns. Work that serves no client request
//! carries no context. Only that difference affects behaviour: slot moves yield to client requests, but not to the nodes' own
//! requests.
//!
//! # Shape
//! On the wire, the context is `trace`, the first field of the request's header. Builds that do not know the field skip it, like
//! any other.
//!
//! ```text
//! 0    version 1    1 B   other versions are ignored
//! 1    trace id    16 B   big endian
//! 17   parent id    8 B   the calling span
//! 25   flags        1 B
//! 26   the request id, up to 128 B of visible ASCII
//! ```
//!
//! # Source
//! W3C Trace Context, section 3.2, for the first four fields.

use std::future::Future;
use std::sync::Arc;

use futures::future::Either;
use tracing::Instrument as _;
use ultrakv_wire::frame::Kind;

use crate::peer::PeerMessage;

/// The trace field's MessagePack prefix: the five-letter key, then the marker of a byte string whose length follows.
const FIELD: &[u8] = b"\xa5trace\xc4";
/// The version of the trace context's encoding.
const VERSION: u8 = 1;
/// The size of the trace context's fields before the request id.
const FIXED_BYTES: usize = 26;
/// Maximum length of a propagated request id.
const REQUEST_BYTES_MAX: usize = 128;

tokio::task_local! {
    static CURRENT: Origin;
}

/// The trace context and id of a client's request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The id of the distributed trace that the request belongs to.
    pub trace: u128,
    /// The id of this node's span.
    pub span: u64,
    /// The trace flags. Bit 0 requests that the trace is recorded.
    pub flags: u8,
    /// The id of the client's request.
    pub request: Arc<str>,
}

/// Runs a future with `origin` as its request context.
pub fn within<F: Future>(origin: Origin, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(origin, work)
}

/// The context of the request that this task serves, if any.
#[must_use]
pub fn current() -> Option<Origin> {
    CURRENT.try_with(Clone::clone).ok()
}

/// Whether this task serves a client's request rather than the node's own work.
pub fn is_for_a_client() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

/// Wraps a future so that it keeps this task's request context when another task runs it.
pub fn propagate<F: Future>(work: F) -> impl Future<Output = F::Output> {
    match current() {
        Some(origin) => Either::Left(within(origin, work.in_current_span())),
        None => Either::Right(work),
    }
}

/// Adds the current request context, if any, to a message's header.
pub fn inject(message: PeerMessage) -> PeerMessage {
    // These kinds have headers that are small maps. Raft messages belong to no client request.
    let is_for_a_request = matches!(
        message.kind,
        Kind::Entry | Kind::BlockRead | Kind::BlockWrite | Kind::BlockAsk | Kind::Rate
    );
    let injected = current()
        .filter(|_| is_for_a_request)
        .and_then(|origin| origin.put(&message.header));
    match injected {
        Some(header) => PeerMessage {
            header: header.into(),
            ..message
        },
        None => message,
    }
}

/// Reads the request context from a message's header. Returns `None` if it is absent or malformed.
pub fn extract(message: &PeerMessage) -> Option<Origin> {
    let field = message.header.get(1..)?.strip_prefix(FIELD)?;
    let (length, field) = field.split_first()?;
    let (version, field) = field.get(..usize::from(*length))?.split_first()?;
    let (trace, field) = field.split_first_chunk::<16>()?;
    let (span, field) = field.split_first_chunk::<8>()?;
    let (flags, request) = field.split_first()?;
    let is_valid = *version == VERSION
        && request.len() <= REQUEST_BYTES_MAX
        && request.iter().all(u8::is_ascii_graphic);
    let request = std::str::from_utf8(request).ok().filter(|_| is_valid)?;
    Some(Origin {
        trace: u128::from_be_bytes(*trace),
        span: u64::from_be_bytes(*span),
        flags: *flags,
        request: request.into(),
    })
}

impl Origin {
    /// Returns the header with this context as its first field, or `None` unless it is a MessagePack fixmap that can take one more
    /// field.
    fn put(&self, header: &[u8]) -> Option<Vec<u8>> {
        let (map, fields) = header.split_first()?;
        let map = (0x80..0x8f).contains(map).then(|| *map + 1)?;
        let request = self.request.as_bytes();
        let request = request.get(..request.len().min(REQUEST_BYTES_MAX))?;
        let length = u8::try_from(FIXED_BYTES + request.len()).ok()?;
        let mut injected = Vec::with_capacity(header.len() + FIELD.len() + 1 + usize::from(length));
        injected.push(map);
        injected.extend_from_slice(FIELD);
        injected.extend_from_slice(&[length, VERSION]);
        injected.extend_from_slice(&self.trace.to_be_bytes());
        injected.extend_from_slice(&self.span.to_be_bytes());
        injected.push(self.flags);
        injected.extend_from_slice(request);
        injected.extend_from_slice(fields);
        Some(injected)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use super::*;

    /// A header as an older build defines it, without the trace field.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldHeader {
        slot: u16,
        names: Vec<String>,
    }

    fn origin(request: &str) -> Origin {
        Origin {
            trace: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736,
            span: 7,
            flags: 1,
            request: request.into(),
        }
    }

    fn old_header() -> OldHeader {
        OldHeader {
            slot: 7,
            names: vec!["a".to_owned()],
        }
    }

    fn test_message(kind: Kind) -> PeerMessage {
        PeerMessage::new(kind, &old_header(), Bytes::from_static(b"payload")).unwrap()
    }

    #[tokio::test]
    async fn message_carries_its_context_and_older_builds_still_read_it() {
        let plain = test_message(Kind::Entry);
        assert_eq!(inject(plain.clone()).header, plain.header, "for nobody");
        let traced = within(origin("r-1"), async { inject(test_message(Kind::Entry)) }).await;
        assert_eq!(extract(&traced), Some(origin("r-1")));
        assert_eq!(traced.header::<OldHeader>().unwrap(), old_header());
        assert_eq!(traced.payload, plain.payload);
        assert_eq!(extract(&plain), None);
        let vote = within(origin("r-1"), async {
            inject(test_message(Kind::RaftVote))
        })
        .await;
        assert_eq!(extract(&vote), None);
    }

    #[tokio::test]
    async fn spawned_tasks_inherit_the_request_context() {
        let request = || async { current().map(|origin| origin.request) };
        let spawned = within(origin("r-2"), async {
            let propagate = tokio::spawn(propagate(request()));
            (
                propagate.await.unwrap(),
                tokio::spawn(request()).await.unwrap(),
            )
        });
        assert_eq!(spawned.await, (Some("r-2".into()), None));
        assert_eq!(propagate(request()).await, None);
    }

    proptest! {
        #[test]
        fn any_request_id_round_trips_and_any_header_is_parsed_safely(
            request in "[!-~]{0,200}", bytes in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let header = test_message(Kind::Entry).header;
            let injected = origin(&request).put(&header).unwrap();
            let traced = PeerMessage { header: injected.into(), ..test_message(Kind::Entry) };
            let cut = &request[..request.len().min(REQUEST_BYTES_MAX)];
            prop_assert_eq!(extract(&traced), Some(origin(cut)));
            let hostile = [&[0x82][..], FIELD, &bytes].concat();
            let _ = extract(&PeerMessage { header: hostile.into(), ..traced });
        }
    }
}
