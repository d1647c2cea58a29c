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

/// The tokens of a day. One of them comes back in three minutes, which is longer than a test takes.
const QUOTA: u32 = 500;

fn caller_with_quota() -> Caller {
    let rate = format!("rate:{QUOTA}tokens/day");
    let scopes = Scopes::among(["a:write", &rate]).unwrap();
    Caller {
        scopes: scopes.into(),
        ..Caller::itself("a")
    }
}

impl Rig {
    /// Charges more tokens to the quota, and returns how many it has been charged.
    async fn charge(&self, tokens: u32) -> u32 {
        let (client, rate) = buckets(&caller_with_quota(), Measure::Tokens)[0];
        QUOTA
            - self
                .cluster
                .rates()
                .charge(&client, rate, tokens)
                .await
                .left
    }

    async fn charged(&self) -> u32 {
        self.charge(0).await
    }

    /// Waits for the charge of a generation, which comes after its response, and returns the new sum.
    async fn charged_after(&self, before: u32) -> u32 {
        let wait = async {
            while self.charged().await == before {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WITHIN, wait).await.expect("a charge");
        self.charged().await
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
    run(request(TEXT)).await.unwrap();
    assert_eq!(rig.charged_after(0).await, 21 + 6);
    assert_eq!(run(request(TEXT)).await.unwrap().cache, CacheUse::Response);
    run(fresh(TEXT)).await.unwrap();
    assert_eq!(rig.charged_after(27).await, 27 + 1 + 6);
    rig.run_ok("a", request("a text of another caller")).await;
    eventually(|| rig.admission.running() == 0).await;
    assert_eq!(rig.charged().await, 34, "others have no quota");

    rig.charge(QUOTA - 34).await;
    let found = run(request(TEXT)).await.unwrap();
    assert_eq!(
        found.cache,
        CacheUse::Response,
        "what is found costs nothing"
    );
    let refused = run(request("another text")).await.unwrap_err();
    let one_token = Duration::from_hours(24) / QUOTA;
    assert_matches!(refused, ProcessError::QuotaUsedUp { room_in } if room_in > one_token - 2 * WITHIN && room_in <= one_token);
    rig.run_ok("a", request("another text")).await;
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
    assert!(rig.charged_after(0).await > 21);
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
    assert_eq!(rig.charged_after(0).await, BLOCK_TOKENS);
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
        rig.cluster.clone(),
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
    assert_eq!(rig.charged().await, 0);
    drop(opened.unwrap());
    // The estimate is four bytes per token.
    assert_eq!(rig.charged_after(0).await, 21 / 4);

    drop((socket, listener));
    let unavailable = processor
        .run(&caller_with_quota(), request(TEXT), deadline)
        .await;
    assert_eq!(unavailable.unwrap_err(), ProcessError::ServersAway);
    assert_eq!(rig.charged().await, 21 / 4, "nobody has read it");
}
