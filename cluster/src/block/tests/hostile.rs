//! Tests of malformed block requests, and of a peer that exceeds its request limit.

use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::*;
use crate::block::message::{
    BlockReadRequest, BlockWriteRequest, Code, CodesResponse, NAMES_MAX, Packed, pack_addresses,
    pack_puts,
};

fn service(fixture: &Fixture, at: usize) -> BlockService {
    fixture.net.services.lock()[&node(at)].clone()
}

#[tokio::test]
async fn noise_is_refused_and_breaks_nothing() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 3);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    let service = service(&fixture, B);
    let request = BlockReadRequest {
        domain: DomainTag([1; 16]),
        addresses: pack_addresses(&blocks),
        codecs: vec![0],
        bytes_max: u64::MAX,
        within_ms: u32::MAX,
        is_counted: false,
    };
    let valid = PeerMessage::new(Kind::BlockRead, &request, Bytes::new()).unwrap();
    let mut state = 5_u64;
    let mut draw = |below: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(state >> 33).unwrap() % below.max(1)
    };
    let mut refused = 0;
    for _ in 0..3_000 {
        let mut header = valid.header.to_vec();
        for _ in 0..=draw(4) {
            let at = draw(header.len());
            header[at] = u8::try_from(draw(256)).unwrap();
        }
        header.truncate(header.len() - draw(3) * draw(30));
        let kind = Kind::ALL[draw(Kind::ALL.len())];
        let message = PeerMessage {
            kind,
            header: header.into(),
            payload: Bytes::from(vec![1; draw(50)]),
        };
        let response = service.serve(node(A), message).await;
        refused += u64::from(response.is_err());
    }
    assert!(refused > 2_000, "{refused}");
    fixture.reads_all(C, &blocks).await;
}

#[tokio::test]
async fn more_names_than_a_frame_may_have_and_payloads_that_do_not_fit_are_refused() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 1);
    let service = service(&fixture, B);
    let request = BlockReadRequest {
        domain: DomainTag([1; 16]),
        addresses: pack_addresses(vec![&blocks[0]; NAMES_MAX + 1]),
        codecs: vec![0],
        bytes_max: 0,
        within_ms: 1_000,
        is_counted: false,
    };
    let message = PeerMessage::new(Kind::BlockRead, &request, Bytes::new()).unwrap();
    let refused = service.serve(node(A), message).await.unwrap_err();
    assert_eq!(refused.code, "blocks_unreadable");
    let request = BlockWriteRequest {
        domain: DomainTag([1; 16]),
        encoding: Packed(vec![9]),
        blocks: Packed(vec![]),
        committed: false,
        within_ms: 1_000,
        listed: false,
        settled: None,
    };
    let message = PeerMessage::new(Kind::BlockWrite, &request, Bytes::from_static(b"x")).unwrap();
    let refused = service.serve(node(A), message).await.unwrap_err();
    assert_eq!(refused.code, "blocks_unreadable");
}

#[tokio::test]
async fn peer_at_its_request_limit_does_not_block_other_peers() {
    let fixture = Fixture::start(BlockOptions {
        peer_requests_max: 4,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, B, 0, 1);
    fixture.put_chain(A, &blocks).await;
    let service = service(&fixture, B);
    let request = BlockReadRequest {
        domain: DomainTag([1; 16]),
        addresses: pack_addresses(&blocks),
        codecs: vec![0],
        bytes_max: 1 << 20,
        within_ms: 10_000,
        is_counted: false,
    };
    let message = PeerMessage::new(Kind::BlockRead, &request, Bytes::new()).unwrap();
    let stalls = [
        fixture.members[B].cache.stall_shard(0).await.unwrap(),
        fixture.members[B].cache.stall_shard(1).await.unwrap(),
    ];
    let mut waiting = Vec::new();
    for _ in 0..4 {
        let (service, message) = (service.clone(), message.clone());
        let mut pending = Box::pin(async move { service.serve(node(A), message).await });
        assert!(futures::poll!(&mut pending).is_pending());
        waiting.push(pending);
    }
    let refused = service.serve(node(A), message.clone()).await.unwrap_err();
    assert_eq!(refused.code, "busy");
    let mut other = Box::pin(service.serve(node(C), message.clone()));
    assert!(futures::poll!(&mut other).is_pending(), "it has its turn");
    drop(stalls);
    assert!(other.await.is_ok());
    for pending in waiting {
        assert!(pending.await.is_ok());
    }
    assert!(service.serve(node(A), message).await.is_ok());
}

#[tokio::test]
async fn an_arriving_write_skips_known_blocks_and_stores_no_damaged_or_cut_one() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 5);
    fixture.put_chain(A, &blocks[..1]).await;
    let puts: Vec<_> = blocks.iter().map(|address| block(address, None)).collect();
    let request = BlockWriteRequest {
        domain: fixture.domain(B, 1).tag,
        encoding: Packed(vec![]),
        blocks: pack_puts(&puts),
        committed: false,
        within_ms: 10_000,
        listed: false,
        settled: None,
    };
    let message = PeerMessage::new(Kind::BlockWrite, &request, Bytes::new()).unwrap();
    let mut sent: Vec<_> = puts[..4].iter().map(|put| put.payload.to_vec()).collect();
    sent[1][0] ^= 1;
    sent[3].pop();
    let (sent, service) = (sent.concat(), service(&fixture, B));
    let source: &mut (dyn AsyncRead + Send + Unpin) = &mut sent.as_slice();
    let payload = source.take(puts.iter().map(|put| put.header.payload_bytes).sum());
    let response = service.respond(node(A), message, Some(payload)).await;
    let response: CodesResponse = response.unwrap().message.header().unwrap();
    let expected = [
        Code::Known,
        Code::Malformed,
        Code::Done,
        Code::Unsure,
        Code::Unsure,
    ];
    assert_eq!(Code::unpack(&response.codes, 5).unwrap(), expected);
    assert_eq!(fixture.held(B, &blocks).await, 2);
    fixture.reads_all(B, &blocks[2..3]).await;
}
