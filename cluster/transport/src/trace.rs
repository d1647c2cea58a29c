//! Propagates a client request's trace context and request id to other nodes, for their logs.
//!
//! Both are task-local instead of being passed as arguments, so that the code between a listener and a transport need not handle
//! them. Use [`within`] for a request's task, and [`carried`] for the tasks that it spawns. Work that serves no client request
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

use crate::peer::Parcel;

/// How the field begins: a string of five letters, then bytes whose number follows.
const FIELD: &[u8] = b"\xa5trace\xc4";
/// The version of the bytes.
const VERSION: u8 = 1;
/// Everything before the request's name.
const FIXED_BYTES: usize = 26;
/// The longest name of a request that travels.
const REQUEST_BYTES_MAX: usize = 128;

tokio::task_local! {
    static CURRENT: Origin;
}

/// A client's request, as everything that is done for it is told of it. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The trace that it belongs to.
    pub trace: u128,
    /// The step in it that is ours.
    pub span: u64,
    /// What the trace's beginner wishes: bit 0, that it is recorded.
    pub flags: u8,
    /// Its name.
    pub request: Arc<str>,
}

/// Does the work of a request.
pub fn within<F: Future>(origin: Origin, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(origin, work)
}

/// The request that this task works for, if it does for one.
#[must_use]
pub fn current() -> Option<Origin> {
    CURRENT.try_with(Clone::clone).ok()
}

/// Whether this task works for a client's request, and not for the node's own ends.
pub fn is_for_a_client() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

/// Work that another task is to do for the request of this one.
pub fn carried<F: Future>(work: F) -> impl Future<Output = F::Output> {
    match current() {
        Some(origin) => Either::Left(within(origin, work.in_current_span())),
        None => Either::Right(work),
    }
}

/// A question that says for which request it is asked, where there is one.
pub fn marked(ask: Parcel) -> Parcel {
    // Their headers are maps of few fields; those of consensus are asked for nobody in particular.
    let is_for_a_request = matches!(
        ask.kind,
        Kind::Entry | Kind::BlockRead | Kind::BlockWrite | Kind::BlockAsk | Kind::Rate
    );
    let marked = current()
        .filter(|_| is_for_a_request)
        .and_then(|origin| origin.put(&ask.header));
    match marked {
        Some(header) => Parcel {
            header: header.into(),
            ..ask
        },
        None => ask,
    }
}

/// The request that a question is asked for, if it says so. Total: any bytes are a header without one.
pub fn mark(ask: &Parcel) -> Option<Origin> {
    let field = ask.header.get(1..)?.strip_prefix(FIELD)?;
    let (length, field) = field.split_first()?;
    let (version, field) = field.get(..usize::from(*length))?.split_first()?;
    let (trace, field) = field.split_first_chunk::<16>()?;
    let (span, field) = field.split_first_chunk::<8>()?;
    let (flags, request) = field.split_first()?;
    let is_sound = *version == VERSION
        && request.len() <= REQUEST_BYTES_MAX
        && request.iter().all(u8::is_ascii_graphic);
    let request = std::str::from_utf8(request).ok().filter(|_| is_sound)?;
    Some(Origin {
        trace: u128::from_be_bytes(*trace),
        span: u64::from_be_bytes(*span),
        flags: *flags,
        request: request.into(),
    })
}

impl Origin {
    /// A header with this in front of its other fields; none when it is no map with room for one more in its first byte.
    fn put(&self, header: &[u8]) -> Option<Vec<u8>> {
        let (map, fields) = header.split_first()?;
        let map = (0x80..0x8f).contains(map).then(|| *map + 1)?;
        let request = self.request.as_bytes();
        let request = request.get(..request.len().min(REQUEST_BYTES_MAX))?;
        let length = u8::try_from(FIXED_BYTES + request.len()).ok()?;
        let mut marked = Vec::with_capacity(header.len() + FIELD.len() + 1 + usize::from(length));
        marked.push(map);
        marked.extend_from_slice(FIELD);
        marked.extend_from_slice(&[length, VERSION]);
        marked.extend_from_slice(&self.trace.to_be_bytes());
        marked.extend_from_slice(&self.span.to_be_bytes());
        marked.push(self.flags);
        marked.extend_from_slice(request);
        marked.extend_from_slice(fields);
        Some(marked)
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

    fn asked() -> OldHeader {
        OldHeader {
            slot: 7,
            names: vec!["a".to_owned()],
        }
    }

    fn parcel(kind: Kind) -> Parcel {
        Parcel::new(kind, &asked(), Bytes::from_static(b"payload")).unwrap()
    }

    #[tokio::test]
    async fn a_question_tells_its_request_and_older_builds_read_it_all_the_same() {
        let plain = parcel(Kind::Entry);
        assert_eq!(marked(plain.clone()).header, plain.header, "for nobody");
        let told = within(origin("r-1"), async { marked(parcel(Kind::Entry)) }).await;
        assert_eq!(mark(&told), Some(origin("r-1")));
        assert_eq!(told.header::<OldHeader>().unwrap(), asked());
        assert_eq!(told.payload, plain.payload);
        assert_eq!(mark(&plain), None);
        let vote = within(origin("r-1"), async { marked(parcel(Kind::RaftVote)) }).await;
        assert_eq!(mark(&vote), None);
    }

    #[tokio::test]
    async fn tasks_that_a_request_begins_work_for_it_too() {
        let request = || async { current().map(|origin| origin.request) };
        let spawned = within(origin("r-2"), async {
            let carried = tokio::spawn(carried(request()));
            (
                carried.await.unwrap(),
                tokio::spawn(request()).await.unwrap(),
            )
        });
        assert_eq!(spawned.await, (Some("r-2".into()), None));
        assert_eq!(carried(request()).await, None);
    }

    proptest! {
        #[test]
        fn any_name_travels_and_any_bytes_are_a_header(
            request in "[!-~]{0,200}", bytes in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let header = parcel(Kind::Entry).header;
            let marked = origin(&request).put(&header).unwrap();
            let told = Parcel { header: marked.into(), ..parcel(Kind::Entry) };
            let cut = &request[..request.len().min(REQUEST_BYTES_MAX)];
            prop_assert_eq!(mark(&told), Some(origin(cut)));
            let hostile = [&[0x82][..], FIELD, &bytes].concat();
            let _ = mark(&Parcel { header: hostile.into(), ..told });
        }
    }
}
