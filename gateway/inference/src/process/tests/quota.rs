//! Tests of token quotas: what a caller is charged, and what happens when the quota is used up.

use std::assert_matches;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use ultrakv_actors::Entropy;
use ultrakv_config::{ModelSettings, OutboundSettings, TargetSettings};
use ultrakv_gateway_core::auth::Scopes;
use ultrakv_gateway_core::outbound::Outbound;

use super::*;
use crate::backend::Servers;

fn caller_with_quota() -> Caller {
    let scopes = Scopes::among(["a:write", "rate:500tokens/day"]).unwrap();
    Caller {
        scopes: scopes.into(),
        ..Caller::itself("a")
    }
}

#[tokio::test]
async fn token_quota_is_charged_only_for_computed_tokens() {
    let rig = rig().await;
    let caller = caller_with_quota();
    let run = async |request: ProcessRequest| {
        let deadline = rig.clock.deadline(WITHIN);
        rig.processor.run(&caller, request, deadline).await
    };
    let charged = || rig.store.tokens_charged.load(Ordering::SeqCst);
    run(request(TEXT)).await.unwrap();
    eventually(|| charged() == 21 + 6).await;
    assert_eq!(run(request(TEXT)).await.unwrap().cache, CacheUse::Response);
    run(fresh(TEXT)).await.unwrap();
    eventually(|| charged() == 27 + 1 + 6).await;

    rig.store.quota_empty_s.store(7, Ordering::SeqCst);
    let found = run(request(TEXT)).await.unwrap();
    assert_eq!(
        found.cache,
        CacheUse::Response,
        "what is found costs nothing"
    );
    let refused = run(request("another text")).await.unwrap_err();
    let retry_after = Duration::from_secs(7);
    assert_eq!(
        refused,
        ProcessError::QuotaUsedUp {
            room_in: retry_after
        }
    );
    rig.run_ok("a", request("another text")).await;
    assert_eq!(charged(), 34, "others have no quota");
    assert_eq!(rig.processor.stats().errors, 1);
}

#[tokio::test]
async fn caller_that_leaves_is_charged_for_the_tokens_computed_so_far() {
    let rig = rig().await;
    let caller = caller_with_quota();
    let deadline = rig.clock.deadline(WITHIN);
    let opened = rig.processor.open(&caller, request(TEXT), deadline).await;
    let mut stream = opened.unwrap();
    assert_matches!(stream.next().await, Ok(ProcessEvent::Delta(_)));
    drop(stream);
    eventually(|| rig.store.tokens_charged.load(Ordering::SeqCst) > 21).await;
}

#[tokio::test]
async fn caller_that_leaves_during_prefill_is_charged_for_the_computed_part() {
    let rig = rig().await;
    rig.model.turnstile.close();
    let deadline = rig.clock.deadline(WITHIN);
    let opened = rig
        .processor
        .open(&caller_with_quota(), request(TEXT), deadline)
        .await;
    rig.held(1).await;
    drop(opened.unwrap());
    rig.model.turnstile.open();
    eventually(|| rig.processor.stats().generations_cancelled == 1).await;
    let chunk = u64::from(BLOCK_TOKENS);
    eventually(|| rig.store.tokens_charged.load(Ordering::SeqCst) == chunk).await;
}

/// Returns the same pipeline with a model server at this address instead of the in-process model.
fn with_server(rig: &Rig, address: SocketAddr) -> Processor {
    let mut outbound = OutboundSettings::default();
    let target = TargetSettings {
        url: Some(format!("http://{address}").parse().unwrap()),
        ..TargetSettings::default()
    };
    outbound.targets.insert("server".to_owned(), target);
    let outbound = Outbound::new(&outbound, &rig.clock, &Entropy::seeded(1)).unwrap();
    let settings = ModelSettings {
        servers: vec!["server".to_owned()],
        ..ModelSettings::default()
    };
    let servers = Servers::new(&settings, &outbound).unwrap().unwrap();
    Processor::from_parts(
        Arc::<FakeStore>::clone(&rig.store),
        Model::Servers(Arc::new(servers)),
        rig.admission.clone(),
        Services::default(),
        rig.processor.limits(),
        rig.clock.clone(),
    )
}

#[tokio::test]
async fn caller_that_leaves_before_the_servers_first_token_is_charged_for_the_prompt() {
    let rig = rig().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let processor = with_server(&rig, address);
    let deadline = rig.clock.deadline(WITHIN);
    let charged = || rig.store.tokens_charged.load(Ordering::SeqCst);

    let opened = processor
        .open(&caller_with_quota(), request(TEXT), deadline)
        .await;
    // The server is first asked for its models.
    let (mut listing, _) = listener.accept().await.unwrap();
    assert!(listing.read(&mut [0; 1_024]).await.unwrap() > 0);
    listing
        .write_all(b"HTTP/1.1 404 None\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    drop(listing);
    let (mut socket, _) = listener.accept().await.unwrap();
    assert!(socket.read(&mut [0; 1_024]).await.unwrap() > 0);
    assert_eq!(charged(), 0);
    drop(opened.unwrap());
    // The estimate is four bytes per token.
    eventually(|| charged() == 21 / 4).await;

    drop((socket, listener));
    let unavailable = processor
        .run(&caller_with_quota(), request(TEXT), deadline)
        .await;
    assert_eq!(unavailable.unwrap_err(), ProcessError::ServersAway);
    assert_eq!(charged(), 21 / 4, "nobody has read it");
}
