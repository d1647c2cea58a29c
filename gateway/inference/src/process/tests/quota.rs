//! Tests of token quotas: what a caller is charged, and what happens when the quota is used up.

use std::net::SocketAddr;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use ultrakv_actors::Entropy;
use ultrakv_config::{ModelSettings, OutboundSettings, TargetSettings};
use ultrakv_gateway_core::auth::Scopes;
use ultrakv_gateway_core::outbound::Outbound;

use super::*;
use crate::backend::Servers;

fn frugal() -> Caller {
    let scopes = Scopes::among(["a:write", "rate:500tokens/day"]).unwrap();
    Caller {
        scopes: scopes.into(),
        ..Caller::itself("a")
    }
}

#[tokio::test]
async fn a_quota_of_tokens_pays_for_what_is_computed_and_for_nothing_else() {
    let rig = rig().await;
    let caller = frugal();
    let ask = async |request: ProcessRequest| {
        let deadline = rig.clock.deadline(WITHIN);
        rig.processor.run(&caller, request, deadline).await
    };
    let paid = || rig.store.tokens_paid.load(Ordering::SeqCst);
    ask(request(TEXT)).await.unwrap();
    eventually(|| paid() == 21 + 6).await;
    assert_eq!(ask(request(TEXT)).await.unwrap().cache, CacheUse::Response);
    ask(fresh(TEXT)).await.unwrap();
    eventually(|| paid() == 27 + 1 + 6).await;

    rig.store.quota_empty_s.store(7, Ordering::SeqCst);
    let found = ask(request(TEXT)).await.unwrap();
    assert_eq!(
        found.cache,
        CacheUse::Response,
        "what is found costs nothing"
    );
    let refused = ask(request("another text")).await.unwrap_err();
    let room_in = Duration::from_secs(7);
    assert_eq!(refused, ProcessError::QuotaUsedUp { room_in });
    rig.answer("a", request("another text")).await;
    assert_eq!(paid(), 34, "others have no quota");
    assert_eq!(rig.processor.stats().errors, 1);
}

#[tokio::test]
async fn whoever_leaves_pays_for_what_was_computed_until_then() {
    let rig = rig().await;
    let caller = frugal();
    let deadline = rig.clock.deadline(WITHIN);
    let opened = rig.processor.open(&caller, request(TEXT), deadline).await;
    let mut stream = opened.unwrap();
    assert!(matches!(stream.next().await, Ok(ProcessEvent::Delta(_))));
    drop(stream);
    eventually(|| rig.store.tokens_paid.load(Ordering::SeqCst) > 21).await;
}

#[tokio::test]
async fn whoever_leaves_in_the_middle_of_its_prompt_pays_for_the_part_that_was_read() {
    let rig = rig().await;
    rig.model.turnstile.close();
    let deadline = rig.clock.deadline(WITHIN);
    let opened = rig.processor.open(&frugal(), request(TEXT), deadline).await;
    rig.held(1).await;
    drop(opened.unwrap());
    rig.model.turnstile.open();
    eventually(|| rig.processor.stats().generations_cancelled == 1).await;
    let chunk = u64::from(BLOCK_TOKENS);
    eventually(|| rig.store.tokens_paid.load(Ordering::SeqCst) == chunk).await;
}

/// The same path over a server at this address, which answers in the model's place.
fn asking(rig: &Rig, address: SocketAddr) -> Processor {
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
    Processor::over(
        Arc::<FakeStore>::clone(&rig.store),
        Model::Servers(Arc::new(servers)),
        (rig.admission.clone(), Services::default()),
        (rig.processor.limits(), rig.clock.clone()),
    )
}

#[tokio::test]
async fn whoever_leaves_a_server_before_its_first_word_pays_for_the_prompt_that_it_reads() {
    let rig = rig().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let processor = asking(&rig, address);
    let deadline = rig.clock.deadline(WITHIN);
    let paid = || rig.store.tokens_paid.load(Ordering::SeqCst);

    let opened = processor.open(&frugal(), request(TEXT), deadline).await;
    let (mut socket, _) = listener.accept().await.unwrap();
    assert!(socket.read(&mut [0; 1_024]).await.unwrap() > 0);
    assert_eq!(paid(), 0);
    drop(opened.unwrap());
    // Four bytes are taken for a token.
    eventually(|| paid() == 21 / 4).await;

    drop((socket, listener));
    let away = processor.run(&frugal(), request(TEXT), deadline).await;
    assert_eq!(away.unwrap_err(), ProcessError::ServersAway);
    assert_eq!(paid(), 21 / 4, "nobody has read it");
}
