//! Tests of RDMA on simulated devices: the bytes, the way back to TCP, and the fences.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::oneshot;
use ultrakv_actors::device::{BufferPool, Device as _, HostDevice};

use super::bulk::{Node, pair};
use super::fixture::{Instruction, test_message};
use super::simulated_rdma::Fabric;
use crate::BulkLimits;
use crate::bulk::rdma::Connection;
use crate::bulk::rdma::device::{Rail, addresses};
use crate::peer::{Caller as _, Gathered};

const MIB: usize = 1 << 20;

/// Two nodes with two devices each, whose links are tested.
async fn connected() -> (Arc<Fabric>, Node, Node) {
    let (fabric, (_ca, one, two)) = (Arc::<Fabric>::default(), pair(BulkLimits::default()));
    for node in [&one, &two] {
        let devices = vec![fabric.device("first"), fabric.device("second")];
        node.transport.use_rdma(Ok(devices), None);
    }
    assert_eq!(problems(&one, &two).await, [""; 0]);
    fabric.state.lock().bytes_read = 0;
    (fabric, one, two)
}

/// Checks the links from one node to another, and returns their problems.
async fn problems(node: &Node, peer: &Node) -> Vec<String> {
    let report = node.transport.check_rdma(&[peer.id]).await.unwrap();
    report
        .links
        .into_iter()
        .filter_map(|it| it.problem)
        .collect()
}

/// Sends pieces, and checks that the peer has got their bytes.
async fn send(from: &Node, to: &Node, pieces: &[Bytes]) {
    let request = Gathered::new(test_message(Instruction::Echo, ""), pieces.to_vec());
    let response = from
        .transport
        .call_gathered(to.id, request, from.deadline());
    assert!(
        response.await.unwrap().payload == pieces.concat(),
        "wrong bytes"
    );
}

fn numbered(length: usize, first: u8) -> Vec<u8> {
    let period: Vec<u8> = (first..=250).collect();
    period.repeat(length / period.len() + 1)[..length].to_vec()
}

#[tokio::test]
async fn pieces_are_read_from_arenas_and_from_copies_of_other_memory() {
    let (fabric, one, two) = connected().await;
    let arena = HostDevice::new(4096).open("test", 64 << 20).unwrap();
    let piece = |offset: u64, length: usize, first: u8| {
        arena.write(offset, &numbered(length, first)).unwrap();
        Arc::clone(&arena)
            .read(offset, length.try_into().unwrap())
            .unwrap()
    };
    // The second one crosses a chunk's border, and so does their sum at the reader.
    let pieces = [
        piece(5, 70_001, 1),
        piece(15 << 20, 17 * MIB, 2),
        piece(1 << 20, 3, 3),
    ];
    send(&one, &two, &pieces).await;
    assert_eq!(fabric.state.lock().bytes_read, 70_004 + 17 * MIB);
    let start = pieces[0].as_ptr().addr();
    let is_registered = || {
        fabric
            .state
            .lock()
            .registered
            .values()
            .any(|it| it.contains(&start))
    };
    assert!(is_registered());

    // A registration would go on referring to the discarded pages.
    arena.discard(0, 1 << 20).unwrap();
    assert!(!is_registered());
    send(&one, &two, &[piece(0, 100_000, 4), numbered(MIB, 5).into()]).await;
    assert_eq!(fabric.state.lock().bytes_read, 170_004 + 18 * MIB);
}

#[tokio::test]
async fn tcp_carries_on_after_an_error_and_the_report_has_the_reason() {
    let (fabric, one, two) = connected().await;
    let pieces = [numbered(MIB, 0).into()];
    fabric.state.lock().fails_reads = true;
    for _ in 0..3 {
        send(&one, &two, &pieces).await;
    }
    let links = one.transport.rdma_report().unwrap().links;
    assert!(links.iter().all(|link| link.problem.is_some()), "{links:?}");
    assert_eq!(problems(&one, &two).await, ["the simulated read failed"; 2]);

    fabric.state.lock().fails_reads = false;
    assert_eq!(problems(&one, &two).await, [""; 0]);
    fabric.state.lock().bytes_read = 0;
    send(&one, &two, &pieces).await;
    assert_eq!(fabric.state.lock().bytes_read, MIB);

    fabric.state.lock().refuses_memory = true;
    send(&one, &two, &[numbered(9 * MIB, 0).into()]).await;
    let devices = one.transport.rdma_report().unwrap().devices;
    assert!(devices.iter().any(|it| it.problem.is_some()), "{devices:?}");
}

#[tokio::test]
async fn a_peer_without_rdma_is_served_by_tcp() {
    let (fabric, (_ca, one, two)) = (Arc::<Fabric>::default(), pair(BulkLimits::default()));
    one.transport
        .use_rdma(Ok(vec![fabric.device("first")]), None);
    let expected = ["the peer cannot use RDMA: cluster.rdma is not set"];
    assert_eq!(problems(&one, &two).await, expected);
    two.transport.use_rdma(Err("no device".to_owned()), None);
    assert_eq!(
        problems(&one, &two).await,
        ["the peer cannot use RDMA: no device"]
    );
    send(&one, &two, &[numbered(MIB, 0).into()]).await;
    assert_eq!(fabric.state.lock().bytes_read, 0);
}

#[tokio::test]
async fn both_sides_fence_a_transfer_whose_sender_stops() {
    let (fabric, one, two) = connected().await;
    fabric.state.lock().is_late = true;
    let (pieces, reader) = (vec![numbered(MIB, 0).into()], two.id);
    let request = Gathered::new(test_message(Instruction::Echo, ""), pieces);
    tokio::select! {
        _ = one.transport.call_gathered(reader, request, one.deadline()) => panic!("nothing was read"),
        () = fabric.until(|state| state.has_posted_reads()) => {}
    }
    fabric.until(|state| state.fences == 2).await;
    fabric.deliver();
    assert_eq!(fabric.state.lock().bytes_read, 0);
}

/// Which side gives up while a read is on its way.
#[derive(Clone, Copy, PartialEq)]
enum Quitter {
    Holder,
    Reader,
}

/// The quitter's buffer is reused as soon as it is released, and then the read is delivered. Returns whether that did harm: the reader's
/// next user lost its bytes, or the read succeeded with those of the holder's next user.
async fn late_read_does_harm(quitter: Quitter, ignores_fences: bool) -> bool {
    let (fabric, pool) = (Arc::<Fabric>::default(), BufferPool::default());
    (
        fabric.state.lock().is_late,
        fabric.state.lock().ignores_fences,
    ) = (true, ignores_fences);
    let rail = Rail::new(0, fabric.device("first"));
    let (holder, reader) = (
        Connection::new(&rail).await.unwrap(),
        Connection::new(&rail).await.unwrap(),
    );
    let endpoints = (holder.endpoint(), reader.endpoint());
    let holder = holder.connect(endpoints.1).await.unwrap();
    let reader = reader.connect(endpoints.0).await.unwrap();
    let memory = async |byte: u8| {
        let mut buffer = pool.take(MIB).unwrap();
        buffer.as_mut().fill(byte);
        let registered = rail.register(vec![addresses(buffer.as_mut())], |it| it.remote_key);
        let (registered, (owner, released)) =
            (registered.await.unwrap().unwrap(), oneshot::channel::<()>());
        (registered.extents[0], (buffer, registered, owner), released)
    };
    let (from, source, source_released) = memory(1).await;
    let (to, target, target_released) = memory(0).await;
    let reads = [(from, to)];
    let mut exposed = holder
        .expose(source, std::future::pending::<Result<bool, ()>>())
        .boxed();
    let mut read = reader.read(&reads, target).boxed();
    assert!((&mut exposed).now_or_never().is_none() && (&mut read).now_or_never().is_none());

    let (read, _exposed, released) = match quitter {
        Quitter::Holder => (Some(read), drop_and_none(exposed), source_released),
        Quitter::Reader => (drop_and_none(read), Some(exposed), target_released),
    };
    released.await.unwrap_err();
    let mut reused = pool.take(MIB).unwrap();
    reused.as_mut().fill(2);
    fabric.deliver();
    match read {
        Some(read) => read
            .await
            .is_ok_and(|(_, (buffer, ..))| buffer.as_ref()[0] != 1),
        None => reused.as_ref()[0] != 2,
    }
}

fn drop_and_none<T>(value: T) -> Option<T> {
    drop(value);
    None
}

#[tokio::test]
async fn memory_is_reused_only_after_a_fence() {
    for quitter in [Quitter::Holder, Quitter::Reader] {
        assert!(!late_read_does_harm(quitter, false).await);
        assert!(
            late_read_does_harm(quitter, true).await,
            "the test does not depend on the fence"
        );
    }
}
