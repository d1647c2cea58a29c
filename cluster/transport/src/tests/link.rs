//! Tests of entry links: messages and concurrent requests in both directions, limits, and the end of a link.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::bulk::{Node, code, pair};
use super::fixture::{Instruction, WAIT, test_message};
use crate::{BulkLimits, EntryLink};

async fn link<'a>(from: &'a Node, to: &Node) -> EntryLink<'a> {
    let opened = async {
        loop {
            match from.transport.entry_link(to.id) {
                Some(link) => return link,
                None => tokio::task::yield_now().await,
            }
        }
    };
    timeout(WAIT, opened).await.unwrap()
}

#[tokio::test]
async fn messages_arrive_in_order_and_concurrent_requests_get_their_own_responses() {
    let (_ca, one, mut two) = pair(BulkLimits::default());
    for number in 0..1_000 {
        let message = test_message(Instruction::Echo, number.to_string());
        assert!(link(&one, &two).await.post(&message));
    }
    for number in 0..1_000 {
        let (peer, message) = two.taken.recv().await.unwrap();
        assert_eq!((peer, message.payload), (one.id, number.to_string().into()));
    }
    // The second node knows no address of the first.
    for (from, to) in [(&one, &two), (&two, &one)] {
        join_all((0..100_u8).map(|number| async move {
            let payload = vec![number; 10_000 * usize::from(number)];
            let request = test_message(Instruction::Echo, payload.clone());
            let response = link(from, to).await.call(request, from.deadline()).await;
            assert_eq!(response.unwrap().payload, payload);
        }))
        .await;
    }
}

#[tokio::test]
async fn a_failed_request_leaves_the_link_usable() {
    let (_ca, one, two) = pair(BulkLimits::default());
    for (instruction, within, expected) in [
        (Instruction::Refuse, WAIT, "told_so"),
        (Instruction::PanicLater, WAIT, "lane_panic"),
        (Instruction::Wait, Duration::from_millis(1), "peer_deadline"),
    ] {
        let (request, deadline) = (test_message(instruction, ""), one.clock.deadline(within));
        let response = link(&one, &two).await.call(request, deadline).await;
        assert_eq!(code(response.unwrap_err()), expected);
    }
    let link = link(&one, &two).await;
    assert!(!link.post(&test_message(Instruction::Echo, vec![0; 9 << 20])));
    assert!(link.post(&test_message(Instruction::Echo, "panic")));
    let response = link
        .call(test_message(Instruction::Echo, "ok"), one.deadline())
        .await;
    assert_eq!(response.unwrap().payload, "ok");
}

#[tokio::test]
async fn a_closed_link_fails_its_requests_as_possibly_applied_and_is_opened_again() {
    let (_ca, one, two) = pair(BulkLimits::default());
    let (first, stale) = (link(&one, &two).await, link(&one, &two).await);
    let call = first.call(test_message(Instruction::Wait, ""), one.deadline());
    let (response, ()) = tokio::join!(call, async {
        two.responder.waiting.notified().await;
        two.transport.forget(one.id);
    });
    assert_eq!(code(response.unwrap_err()), "peer_lost");
    let unsent = stale
        .call(test_message(Instruction::Echo, ""), one.deadline())
        .await;
    assert!(unsent.unwrap_err().is_unsent());
    let request = test_message(Instruction::Echo, "again");
    let response = link(&one, &two).await.call(request, one.deadline()).await;
    assert_eq!(response.unwrap().payload, "again");
}

#[tokio::test]
async fn a_node_that_stops_first_sends_the_responses_that_it_owes() {
    let (_ca, one, two) = pair(BulkLimits::default());
    let request = test_message(Instruction::Wait, vec![1; 1 << 20]);
    let call = link(&one, &two).await.call(request, one.deadline());
    let (response, ()) = tokio::join!(call, async {
        two.responder.waiting.notified().await;
        tokio::join!(biased; two.transport.close(two.deadline()), async { two.responder.go.notify_one() });
    });
    assert_eq!(response.unwrap().payload.len(), 1 << 20);
}
