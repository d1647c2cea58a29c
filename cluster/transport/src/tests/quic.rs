//! Tests of the QUIC transport between two nodes: delivery and limits.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::timeout;
use ultrakv_wire::frame::Kind;

use super::fixture::{Ca, Instruction, Node, WAIT, id, now, pair, test_message};
use crate::peer::{Caller as _, PeerError};
use crate::{ConnectionChange, Direction, QuicLimits};

#[tokio::test]
async fn requests_posts_and_streams_go_both_ways() {
    let (mut one, mut two) = pair(QuicLimits::default());
    one.is_served_by(&two).await;
    two.is_served_by(&one).await;
    let transports = (one.transport.clone(), two.transport.clone());
    for (from, to) in [(transports.0, &mut two), (transports.1, &mut one)] {
        let sender = from.node();
        for number in 0..1000_u32 {
            let message = test_message(Instruction::Echo, number.to_le_bytes().to_vec());
            assert!(from.post(to.id, message), "there is room for {number}");
        }
        for number in 0..1000_u32 {
            let (peer, message) = timeout(WAIT, to.posts.recv()).await.unwrap().unwrap();
            assert_eq!(peer, sender);
            assert_eq!(message.payload, number.to_le_bytes().to_vec(), "in order");
        }
        let first = test_message(Instruction::Echo, "first");
        let mut stream = from.open(to.id, first, to.deadline()).await.unwrap();
        assert_eq!(stream.receive().await.unwrap().unwrap().payload, "first");
        for size in [0, 1, 20_000, 3_000_000] {
            let sent = test_message(Instruction::Echo, vec![3; size]);
            stream.send(sent.clone()).await.unwrap();
            let back = stream.receive().await.unwrap().unwrap();
            assert_eq!((back.kind, back.header), (sent.kind, sent.header));
            assert_eq!(back.payload, sent.payload);
        }
        drop(stream);
    }
}

#[tokio::test]
async fn concurrent_first_calls_share_one_dial_and_get_their_own_responses() {
    let (one, two) = pair(QuicLimits::default());
    let calls = (0..200_usize).map(|number| {
        let one = &one;
        async move {
            let payload = Bytes::from(number.to_le_bytes().repeat(1 + number * 25));
            let response = one
                .call(id(2), Instruction::Echo, payload.clone())
                .await
                .unwrap();
            assert_eq!(response.payload, payload);
        }
    });
    join_all(calls).await;
    let seen = two.transport.peers();
    assert_eq!((seen[0].node, seen[0].inbound), (one.id, 1));
    let state = &one.transport.peers()[0];
    assert!(state.connected && state.rtt_us.is_some() && state.calls == 0);
    assert_eq!(state.version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
    assert!(state.heard_ms_ago.is_some_and(|ago| ago < 5_000));
}

#[tokio::test]
async fn seed_is_called_by_its_address_alone() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let (one, two) = (Node::start(&ca, 1, limits), Node::start(&ca, 2, limits));
    for _ in 0..3 {
        let request = test_message(Instruction::Echo, "who?");
        let call = one
            .transport
            .call_address(two.address(), request, one.deadline())
            .await;
        let (node, response) = call.unwrap();
        assert_eq!((node, &response.payload[..]), (two.id, &b"who?"[..]));
    }
    assert_eq!(
        two.transport.peers()[0].inbound,
        1,
        "the connection was kept"
    );
    one.is_served_by(&two).await;

    let own = test_message(Instruction::Echo, "");
    let own = one
        .transport
        .call_address(one.address(), own, one.deadline())
        .await;
    assert!(own.unwrap_err().to_string().contains("this node itself"));
    let unknown = one
        .transport
        .call(id(9), test_message(Instruction::Echo, ""), one.deadline())
        .await;
    assert!(unknown.unwrap_err().to_string().contains("no address"));

    let is_silent = |node: u128| one.transport.is_silent(id(node), 60_000);
    let peers = [(2, false), (9, true), (8, false)];
    assert_eq!(peers.map(|(node, _)| (node, is_silent(node))), peers);
}

#[tokio::test]
async fn wrong_node_at_the_address_gets_no_request() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let (one, two) = (Node::start(&ca, 1, limits), Node::start(&ca, 2, limits));
    one.book.0.lock().insert(id(3), vec![two.address()]);
    let error = one.call(id(3), Instruction::Echo, "").await.unwrap_err();
    assert!(error.is_unsent(), "{error}");
    assert!(
        error
            .to_string()
            .contains(&format!("node {} answered instead", two.id)),
        "{error}"
    );
    // The next in the book is tried.
    let three = Node::start(&ca, 3, limits);
    let both = vec![two.address(), three.address()];
    one.book.0.lock().insert(id(3), both);
    tokio::time::sleep(limits.backoff_min * 2).await;
    one.is_served_by(&three).await;
}

#[tokio::test]
async fn refusals_panics_and_lateness_end_one_request_each() {
    let limits = QuicLimits {
        answer_within: Duration::from_secs(2),
        ..QuicLimits::default()
    };
    let (one, mut two) = pair(limits);
    let code = |error: PeerError| match error {
        PeerError::Refused { refused, .. } => {
            assert!(!refused.hint.is_empty() && !refused.message.is_empty());
            refused.code
        }
        other => other.code().to_owned(),
    };
    for (instruction, expected) in [
        (Instruction::Refuse, "told_so"),
        (Instruction::Panic, "lane_panic"),
        (Instruction::PanicLater, "lane_panic"),
        (Instruction::Wait, "lane_late"),
        (Instruction::Bytes(5_000_000), "wire_payload_too_large"),
    ] {
        let error = one.call(two.id, instruction, "").await.unwrap_err();
        assert_eq!(code(error), expected);
        one.is_served_by(&two).await;
    }
    let large = one
        .call(two.id, Instruction::Echo, vec![0; 5_000_000])
        .await;
    assert_eq!(large.unwrap_err().code(), "peer_protocol");
    // A panic in the handler of a one-way message loses only that message.
    assert!(
        one.transport
            .post(two.id, test_message(Instruction::Echo, "panic"))
    );
    assert!(
        one.transport
            .post(two.id, test_message(Instruction::Echo, "after"))
    );
    let (_, message) = timeout(WAIT, two.posts.recv()).await.unwrap().unwrap();
    assert_eq!(message.payload, "after");
    assert_eq!(
        two.transport.peers()[0].inbound,
        1,
        "one connection bore it all"
    );
}

#[tokio::test]
async fn dropped_or_expired_call_cancels_its_handler() {
    let (one, two) = pair(QuicLimits::default());
    one.is_served_by(&two).await;
    let deadline = one.clock.deadline(Duration::from_secs(1));
    let late = one
        .transport
        .call(two.id, test_message(Instruction::Wait, ""), deadline)
        .await;
    assert_eq!(late.unwrap_err().code(), "peer_deadline");
    timeout(WAIT, two.responder.dropped.notified())
        .await
        .unwrap();

    two.responder.waiting.notified().await;
    let mut call = one
        .transport
        .call(two.id, test_message(Instruction::Wait, ""), one.deadline());
    tokio::select! {
        _ = &mut call => panic!("nobody told it to answer"),
        () = two.responder.waiting.notified() => {}
    }
    drop(call);
    timeout(WAIT, two.responder.dropped.notified())
        .await
        .unwrap();
    one.is_served_by(&two).await;
}

#[tokio::test]
async fn more_calls_than_may_be_are_refused_before_they_are_sent() {
    let limits = QuicLimits {
        calls_per_peer_max: 2,
        ..QuicLimits::default()
    };
    let (one, two) = pair(limits);
    let waits = [0, 1].map(|_| one.call(two.id, Instruction::Wait, ""));
    let extra_call = async {
        for _ in 0..2 {
            two.responder.waiting.notified().await;
        }
        let third = one.call(two.id, Instruction::Echo, "").await.unwrap_err();
        assert_eq!(third, PeerError::Busy { peer: two.id });
        assert!(third.is_unsent());
        two.responder.go.notify_one();
        tokio::task::yield_now().await;
        two.responder.go.notify_one();
    };
    let (responses, ()) = tokio::join!(join_all(waits), extra_call);
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
    one.is_served_by(&two).await;
}

#[tokio::test]
async fn posts_are_dropped_without_capacity_or_connection_and_wait_for_a_dial() {
    let limits = QuicLimits {
        posts_per_peer_max: 8,
        ..QuicLimits::default()
    };
    let (one, mut two) = pair(limits);
    // Nothing runs between these, so the dial cannot be over.
    let queued = (0..20)
        .filter(|_| {
            one.transport
                .post(two.id, test_message(Instruction::Echo, "x"))
        })
        .count();
    assert_eq!(queued, 8, "what waits for the dial is bounded");
    for _ in 0..8 {
        timeout(WAIT, two.posts.recv()).await.unwrap().unwrap();
    }
    let unknown = id(9);
    while one
        .transport
        .post(unknown, test_message(Instruction::Echo, "x"))
    {
        tokio::task::yield_now().await;
    }
    assert!(
        !one.transport
            .post(one.id, test_message(Instruction::Echo, "x")),
        "not to itself"
    );
}

#[tokio::test]
async fn a_duplicate_is_refused_until_the_original_has_stopped() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let [one, original, duplicate] = [1, 2, 2].map(|node| Node::start(&ca, node, limits));
    one.add_peer(&original);
    original.add_peer(&one);
    duplicate.add_peer(&one);
    original.is_served_by(&one).await;
    let error = duplicate
        .call(one.id, Instruction::Echo, "")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("member_there"), "{error}");
    let seen = one.transport.peers()[0].duplicate.unwrap();
    assert_eq!(
        (seen.address, seen.original),
        (duplicate.address(), original.address())
    );
    original.is_served_by(&one).await;
    one.is_served_by(&original).await;

    original.transport.close(original.deadline()).await;
    let moved = async {
        while duplicate.call(one.id, Instruction::Echo, "").await.is_err() {
            tokio::time::sleep(limits.backoff_min).await;
        }
    };
    timeout(WAIT, moved).await.unwrap();
}

#[tokio::test]
async fn the_original_displaces_a_duplicate_that_came_first() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let [one, original, duplicate] = [1, 2, 2].map(|node| Node::start(&ca, node, limits));
    original.add_peer(&one);
    duplicate.add_peer(&one);
    duplicate.is_served_by(&one).await;
    one.transport
        .introduce(duplicate.address(), one.deadline())
        .await
        .unwrap();
    one.add_peer(&original);
    original.is_served_by(&one).await;
    let refused = async {
        while one.transport.peers()[0].duplicate.is_none() {
            drop(duplicate.call(one.id, Instruction::Echo, "").await);
            tokio::time::sleep(limits.backoff_min).await;
        }
    };
    timeout(WAIT, refused).await.unwrap();
    assert_eq!(
        one.transport.peers()[0].duplicate.unwrap().address,
        duplicate.address()
    );
}

#[tokio::test]
async fn restarted_peer_is_reconnected() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let (one, two) = (Node::start(&ca, 1, limits), Node::start(&ca, 2, limits));
    one.add_peer(&two);
    one.is_served_by(&two).await;
    let mut events = one.transport.events();
    let address = two.address();
    two.transport.close(two.deadline()).await;
    let event = timeout(WAIT, events.recv()).await.unwrap().unwrap();
    assert_eq!((event.node, event.direction), (two.id, Direction::Out));
    let ConnectionChange::Down { reason } = event.change else {
        panic!("it went up?");
    };
    assert!(reason.contains("the node stops"), "{reason}");
    let error = one.call(two.id, Instruction::Echo, "").await.unwrap_err();
    assert!(error.is_unsent(), "{error}");
    assert!(one.transport.peers()[0].failures > 0);
    drop(two);
    // The port is free once the last task of the closed transport has ended.
    let free = async {
        while std::net::UdpSocket::bind(address).is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT, free).await.unwrap();

    let two = Node::start_at(&ca, 2, limits, address);
    let again = async {
        while one.call(two.id, Instruction::Echo, "").await.is_err() {
            tokio::time::sleep(limits.backoff_min).await;
        }
    };
    timeout(WAIT, again).await.unwrap();
    assert!(one.transport.peers()[0].connected);
}

#[tokio::test]
async fn moved_peer_is_reached_while_its_name_has_the_old_address() {
    let ca = Ca::new("blue");
    let limits = QuicLimits::default();
    let (one, two) = (Node::start(&ca, 1, limits), Node::start(&ca, 2, limits));
    one.add_peer(&two);
    one.is_served_by(&two).await;
    let elsewhere = ([127, 0, 0, 2], two.address().port()).into();
    two.transport.close(two.deadline()).await;

    let moved = Node::start_at(&ca, 2, limits, elsewhere);
    moved.add_peer(&one);
    moved.is_served_by(&one).await;
    let again = async {
        while one.call(moved.id, Instruction::Echo, "").await.is_err() {
            tokio::time::sleep(limits.backoff_min).await;
        }
    };
    timeout(WAIT, again).await.unwrap();
}

#[tokio::test]
async fn dial_from_a_new_incarnation_closes_the_connection_to_the_old_one() {
    let ca = Ca::new("blue");
    // Silence alone would not be noticed in the time of this test.
    let limits = QuicLimits {
        idle: Duration::from_secs(600),
        ..QuicLimits::default()
    };
    let one = Node::start(&ca, 1, limits);
    let machine = tokio::runtime::Runtime::new().unwrap();
    let two = {
        let _entered = machine.enter();
        Node::start(&ca, 2, limits)
    };
    one.add_peer(&two);
    one.is_served_by(&two).await;
    // The previous incarnation falls silent, and does not close its connection.
    tokio::task::spawn_blocking(|| drop(machine)).await.unwrap();
    let mut events = one.transport.events();
    let new = Node::start(&ca, 2, limits);
    new.add_peer(&one);
    one.add_peer(&new);
    new.is_served_by(&one).await;
    let down = async {
        loop {
            let event = events.recv().await.unwrap();
            if event.direction == Direction::Out
                && matches!(event.change, ConnectionChange::Down { .. })
            {
                return;
            }
        }
    };
    timeout(WAIT, down).await.unwrap();
    let again = async {
        while one.call(new.id, Instruction::Echo, "").await.is_err() {
            tokio::time::sleep(limits.backoff_min).await;
        }
    };
    timeout(WAIT, again).await.unwrap();
    assert_eq!(
        one.transport.peers()[0].address,
        Some(new.address().to_string())
    );
}

#[tokio::test]
async fn closing_transport_completes_requests_in_flight_and_refuses_new_ones() {
    let (one, two) = pair(QuicLimits::default());
    let call = one.call(two.id, Instruction::Wait, "last");
    let closes = async {
        two.responder.waiting.notified().await;
        let closed = two.transport.close(two.deadline());
        let meanwhile = async {
            let late = one.call(two.id, Instruction::Echo, "").await.unwrap_err();
            assert!(late.to_string().contains("lane_stopping"), "{late}");
            let own = two.call(one.id, Instruction::Echo, "").await.unwrap_err();
            assert!(own.is_unsent(), "{own}");
            two.responder.go.notify_one();
        };
        tokio::join!(closed, meanwhile)
    };
    let (response, _) = tokio::join!(call, closes);
    assert_eq!(response.unwrap().payload, "last");
}

#[tokio::test]
async fn a_member_that_left_is_forgotten() {
    let (one, two) = pair(QuicLimits::default());
    one.is_served_by(&two).await;
    two.is_served_by(&one).await;
    let mut events = one.transport.events();
    one.transport.forget(two.id);
    for _ in 0..2 {
        let event = timeout(WAIT, events.recv()).await.unwrap().unwrap();
        assert_matches!(event.change, ConnectionChange::Down { .. });
    }
    assert!(one.transport.peers().iter().all(|peer| !peer.connected));
}

#[tokio::test]
async fn streams_of_a_connection_are_bounded() {
    let limits = QuicLimits {
        streams_per_connection_max: 1,
        ..QuicLimits::default()
    };
    let (one, two) = pair(limits);
    let open = || async {
        let first = test_message(Instruction::Echo, "first");
        let mut stream = one
            .transport
            .open(two.id, first, one.deadline())
            .await
            .unwrap();
        (stream.receive().await, stream)
    };
    let (first, stream) = open().await;
    assert_eq!(first.unwrap().unwrap().kind, Kind::Entry);
    let (second, _) = open().await;
    let error = second.unwrap_err();
    assert!(error.to_string().contains("lane_streams"), "{error}");
    drop(stream);
    let again = async { while open().await.0.is_err() {} };
    timeout(WAIT, again).await.unwrap();
    one.is_served_by(&two).await;
}

#[tokio::test]
async fn a_reloaded_certificate_serves_both_sides_of_new_connections() {
    let (ca, expired) = Ca::expired("blue", 1);
    let limits = QuicLimits::default();
    let one = Node::start_as(expired.clone(), limits, "127.0.0.1:0".parse().unwrap());
    let two = Node::start(&ca, 2, limits);
    one.add_peer(&two);
    two.add_peer(&one);
    assert!(expired.reload(ca.folder(1).path(), now()).unwrap());
    one.is_served_by(&two).await;
    two.is_served_by(&one).await;
}
