//! Golden tests of frames and of the transports' own messages.

use bytes::Bytes;
use rmp_serde::to_vec_named;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Encoded, Envelope, Kind, Limits};

use crate::golden::{check, check_bytes};
use crate::hello::Hello;
use crate::peer::{PeerMessage, Refused};
use crate::trace::{self, Origin};

#[test]
fn messages_keep_their_golden_bytes() {
    check::<Hello>("hello", to_vec_named);
    check::<crate::bulk::link::LinkRequest>("link", to_vec_named);
    check::<crate::bulk::rdma::Request>("rdma.request", to_vec_named);
    check::<crate::bulk::rdma::Transfer>("rdma.transfer", to_vec_named);
    check::<Refused>("refusal", to_vec_named);
}

#[test]
fn frames_keep_their_golden_bytes() {
    for kind in Kind::ALL {
        check_bytes(
            &format!("frame.kind.{kind:?}"),
            &kind.number().to_le_bytes(),
        );
    }
    let envelope = Envelope {
        kind: Kind::Answer,
        node: NodeId::from_u128(1),
        request: 2,
    };
    for (name, limits) in [("frame.small", Limits::SMALL), ("frame.bulk", Limits::BULK)] {
        let frame = Encoded::of_parts(envelope, b"header", Bytes::from("payload"), limits);
        check_bytes(name, &frame.unwrap().to_vec());
    }
}

#[tokio::test]
async fn the_trace_context_keeps_its_golden_bytes() {
    let origin = Origin {
        trace: 1,
        span: 2,
        flags: 3,
        request: "id".into(),
    };
    let message = PeerMessage {
        kind: Kind::Entry,
        header: Bytes::from_static(b"\x80"),
        payload: Bytes::new(),
    };
    let marked = trace::within(origin.clone(), async { trace::inject(message) }).await;
    check_bytes("trace", &marked.header);
    assert_eq!(trace::extract(&marked), Some(origin));
}
