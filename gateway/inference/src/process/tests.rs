//! Tests of the whole pipeline on a standalone node, with a model that can be paused: reuse, coalescing, cancellation,
//! rejection and statistics.

mod fake;
mod quota;

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use ultrakv_cluster::storage::Folders;

use ractor::{Actor, ActorRef};
use tokio::task::JoinHandle;
use ultrakv_actors::NodePlan;
use ultrakv_cache::{Dtype, KeySpace};
use ultrakv_cluster::ClusterPlan;
use ultrakv_config::{Devices, ServiceSettings};

use self::fake::{BLOCK_TOKENS, FakeModel, Fault};
use super::chain::Chain;
use super::store::WrittenChain;
use super::*;
use crate::backend::{Backend as _, SealedBlock};
use crate::gateway_actor::{GatewayActor, GatewayMessage};

const WITHIN: Duration = Duration::from_secs(60);
const TEXT: &str = "twenty-one characters";
const PROMPT_BLOCKS: u32 = 5;

struct Rig {
    processor: Processor,
    model: Arc<FakeModel>,
    node: Arc<Node>,
    cluster: ClusterHandle,
    admission: Admission,
    clock: Clock,
    actor: ActorRef<GatewayMessage>,
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.model.turnstile.open();
        self.actor.stop(None);
    }
}

async fn rig() -> Rig {
    rig_of(2, 8).await
}

/// The services `a` and `b` are isolated, `left` and `right` share their blocks, and `full` has room for none.
async fn rig_of(slots: usize, queue: usize) -> Rig {
    let mut settings = Settings::default();
    settings.cache.bytes_max = 16 << 20;
    settings.cache.devices = Devices::Count(1);
    for name in ["a", "b", "left", "right", "full"] {
        let service = ServiceSettings {
            share_group: matches!(name, "left" | "right").then(|| "pair".to_owned()),
            bytes_max: (name == "full").then_some(1),
            ..ServiceSettings::default()
        };
        settings.services.insert(name.to_owned(), service);
    }
    let plan = NodePlan::from_settings(&settings.cache).unwrap();
    let node = Node::start(plan).await.unwrap();
    let plan = ClusterPlan::from_settings(&settings, "test");
    let cluster = ClusterHandle::start(plan, Folders::default(), &node)
        .await
        .unwrap();
    rig_on(Arc::new(node), cluster, slots, queue).await
}

async fn rig_on(node: Arc<Node>, cluster: ClusterHandle, slots: usize, queue: usize) -> Rig {
    let model = Arc::new(FakeModel::new());
    let clock = node.clock().clone();
    let admission = Admission::new(AdmissionPlan {
        slots_max: slots,
        queue_max: queue,
        weights: BTreeMap::new(),
        clock: clock.clone(),
    });
    let limits = ProcessLimits {
        cache: true,
        response_cache: true,
        response_ttl: Duration::from_secs(60),
        max_length_default: 100,
        max_length_max: 10_000,
        session_ttl: Duration::from_secs(60),
        text_chars_max: 100_000,
        quotas: true,
    };
    let processor = Processor::from_parts(
        cluster.clone(),
        Model::Own(Arc::<FakeModel>::clone(&model)),
        admission.clone(),
        Services::default(),
        limits,
        clock.clone(),
    );
    let (actor, _task) = GatewayActor::spawn(None, GatewayActor, admission.clone())
        .await
        .unwrap();
    Rig {
        processor,
        model,
        node,
        cluster,
        admission,
        clock,
        actor,
    }
}

fn request(text: &str) -> ProcessRequest {
    ProcessRequest {
        api: InferenceApi::Process,
        prompt: Prompt::Text(text.to_owned()),
        sampling: Sampling {
            tokens_max: Some(6),
            temperature: 0.0,
            top_p: 1.0,
            seed: None,
            stop: Vec::new(),
        },
        session_id: None,
        priority: Priority::Normal,
        cache_salt: None,
        cache: CacheControl::Normal,
        hints: KeepHints::default(),
    }
}

fn fresh(text: &str) -> ProcessRequest {
    ProcessRequest {
        cache: CacheControl::NoCache,
        ..request(text)
    }
}

impl Rig {
    async fn run(
        &self,
        service: &str,
        request: ProcessRequest,
    ) -> Result<ProcessOutcome, ProcessError> {
        let deadline = self.clock.deadline(WITHIN);
        self.processor
            .run(&Caller::itself(service), request, deadline)
            .await
    }

    async fn run_ok(&self, service: &str, request: ProcessRequest) -> ProcessOutcome {
        self.run(service, request).await.expect("an answer")
    }

    fn spawn(&self, request: ProcessRequest) -> JoinHandle<Result<ProcessOutcome, ProcessError>> {
        let (processor, deadline) = (self.processor.clone(), self.clock.deadline(WITHIN));
        tokio::spawn(async move { processor.run(&Caller::itself("a"), request, deadline).await })
    }

    async fn stop_cache(&self) {
        assert!(self.node.stop(self.clock.deadline(WITHIN)).await);
    }

    fn begun(&self) -> usize {
        self.model.begun.load(Ordering::SeqCst)
    }

    async fn held(&self, generations: usize) {
        eventually(|| self.model.turnstile.held.load(Ordering::SeqCst) == generations).await;
    }
}

async fn eventually(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, wait)
        .await
        .expect("it holds in the end");
}

#[tokio::test]
async fn second_request_reuses_the_prefix_and_gives_the_same_output() {
    let rig = rig().await;
    let cold = rig.run_ok("a", fresh(TEXT)).await;
    assert_eq!(
        (cold.cache, cold.reused_tokens, cold.computed_tokens),
        (CacheUse::None, 0, 21)
    );
    let warm = rig.run_ok("a", fresh(TEXT)).await;
    let reused = PROMPT_BLOCKS * BLOCK_TOKENS;
    assert_eq!(
        (warm.cache, warm.reused_tokens, warm.computed_tokens),
        (CacheUse::Prefix, reused, 1)
    );
    assert_eq!(cold.text(), warm.text());
    assert_eq!(cold.text().len(), 6);

    let longer = format!("{TEXT}{}!", cold.text());
    let continued = rig.run_ok("a", fresh(&longer)).await;
    assert!(
        continued.reused_tokens > reused,
        "blocks that decoding filled are reused too"
    );
    let whole_blocks = rig.run_ok("a", fresh("exactly-sixteen!")).await;
    assert_eq!(whole_blocks.cache, CacheUse::None);
    let again = rig.run_ok("a", fresh("exactly-sixteen!")).await;
    assert_eq!(again.reused_tokens, 12, "the last token is always computed");
}

#[tokio::test]
async fn cached_response_is_returned_without_computing() {
    let rig = rig().await;
    let cold = rig.run_ok("a", request(TEXT)).await;
    let hit = rig.run_ok("a", request(TEXT)).await;
    assert_eq!((hit.cache, hit.coalesced), (CacheUse::Response, false));
    assert_eq!((hit.reused_tokens, hit.computed_tokens), (21, 0));
    assert_eq!(hit.output(), cold.output());
    assert_eq!(rig.begun(), 1);
    let session = ProcessRequest {
        session_id: Some("s".to_owned()),
        ..request(TEXT)
    };
    assert_eq!(rig.run_ok("a", session).await.cache, CacheUse::Prefix);
}

#[tokio::test]
async fn no_store_leaves_nothing_behind_and_no_cache_computes_afresh() {
    let rig = rig().await;
    let secret = ProcessRequest {
        cache: CacheControl::NoStore,
        ..request(TEXT)
    };
    let first = rig.run_ok("a", secret.clone()).await;
    assert_eq!(first.cache, CacheUse::None);
    let stored = rig.run_ok("a", request(TEXT)).await;
    assert_eq!(stored.cache, CacheUse::None, "nothing was left behind");
    let not_read = rig.run_ok("a", secret).await;
    assert_eq!(
        not_read.cache,
        CacheUse::Prefix,
        "no stored response, but others' blocks"
    );
    assert_eq!(rig.run_ok("a", fresh(TEXT)).await.cache, CacheUse::Prefix);
    rig.run_ok("b", fresh(TEXT)).await;
    assert_eq!(
        rig.run_ok("b", request(TEXT)).await.cache,
        CacheUse::Response,
        "it was written"
    );
}

#[tokio::test]
async fn irreproducible_responses_are_not_cached() {
    let rig = rig().await;
    let hot = |api, seed| {
        let mut request = ProcessRequest {
            api,
            ..request(TEXT)
        };
        request.sampling.temperature = 1.0;
        request.sampling.seed = seed;
        request
    };
    for (api, seed, cache) in [
        (InferenceApi::Process, None, CacheUse::Prefix),
        (InferenceApi::Chat, None, CacheUse::Prefix),
        (InferenceApi::Completion, None, CacheUse::Prefix),
        (InferenceApi::Chat, Some(7), CacheUse::Response),
    ] {
        rig.run_ok("a", hot(api, seed)).await;
        assert_eq!(
            rig.run_ok("a", hot(api, seed)).await.cache,
            cache,
            "{api:?} {seed:?}"
        );
    }
}

#[tokio::test]
async fn services_and_salts_share_nothing_and_groups_share_everything() {
    let rig = rig().await;
    let salted = |salt: &str| ProcessRequest {
        cache_salt: Some(salt.to_owned()),
        ..request(TEXT)
    };
    rig.run_ok("a", request(TEXT)).await;
    assert_eq!(rig.run_ok("b", request(TEXT)).await.cache, CacheUse::None);
    assert_eq!(rig.run_ok("a", salted("x")).await.cache, CacheUse::None);
    assert_eq!(rig.run_ok("a", salted("y")).await.cache, CacheUse::None);
    assert_eq!(
        rig.run_ok("left", request(TEXT)).await.cache,
        CacheUse::None
    );
    assert_eq!(
        rig.run_ok("right", request(TEXT)).await.cache,
        CacheUse::Response
    );
    assert_eq!(
        rig.run_ok("right", fresh(TEXT)).await.cache,
        CacheUse::Prefix
    );
    let unknown = rig.run("nobody", request(TEXT)).await.unwrap_err();
    assert_eq!(
        unknown,
        ProcessError::UnknownService {
            service: "nobody".to_owned()
        }
    );
}

#[tokio::test]
async fn equal_requests_at_the_same_time_are_computed_once_also_when_streamed() {
    let rig = rig_of(4, 8).await;
    rig.model.turnstile.close();
    let first = rig.spawn(request(TEXT));
    rig.held(1).await;
    let followers: Vec<_> = (0..5).map(|_| rig.spawn(request(TEXT))).collect();
    let deadline = rig.clock.deadline(WITHIN);
    let mut stream = rig
        .processor
        .open(&Caller::itself("a"), request(TEXT), deadline)
        .await
        .unwrap();
    eventually(|| rig.processor.inner.flights.subscriptions() == 7).await;
    rig.model.turnstile.open();
    let first = first.await.unwrap().unwrap();
    assert!(!first.coalesced);
    for follower in followers {
        let follower = follower.await.unwrap().unwrap();
        assert_eq!(follower.output(), first.output());
        assert_eq!(
            (follower.cache, follower.computed_tokens),
            (CacheUse::Response, 0)
        );
    }
    let mut text = String::new();
    let done = loop {
        match stream.next().await.unwrap() {
            ProcessEvent::Delta(delta) => text.push_str(&delta),
            ProcessEvent::Done(outcome) => break outcome,
        }
    };
    assert_eq!((text, done.coalesced), (first.text().to_owned(), true));
    assert_eq!(rig.begun(), 1);
    assert_eq!(rig.processor.stats().coalesced_requests, 6);
}

#[tokio::test]
async fn services_do_not_follow_each_others_flights() {
    let rig = rig_of(4, 8).await;
    rig.model.turnstile.close();
    let first = rig.spawn(request(TEXT));
    rig.held(1).await;
    let (processor, deadline) = (rig.processor.clone(), rig.clock.deadline(WITHIN));
    let other = tokio::spawn(async move {
        processor
            .run(&Caller::itself("b"), request(TEXT), deadline)
            .await
            .unwrap()
    });
    rig.held(2).await;
    rig.model.turnstile.open();
    first.await.unwrap().unwrap();
    assert!(!other.await.unwrap().coalesced);
}

#[tokio::test]
async fn generation_stops_only_when_its_last_waiter_leaves() {
    let rig = rig().await;
    rig.model.turnstile.close();
    let leader = rig.spawn(request(TEXT));
    rig.held(1).await;
    let follower = rig.spawn(request(TEXT));
    tokio::task::yield_now().await;
    eventually(|| rig.processor.inner.flights.subscriptions() == 2).await;
    leader.abort();
    eventually(|| rig.processor.inner.flights.subscriptions() == 1).await;
    rig.model.turnstile.open();
    assert!(follower.await.unwrap().unwrap().coalesced);
    assert_eq!(rig.processor.stats().generations_cancelled, 0);

    rig.model.turnstile.close();
    let passed = rig.model.turnstile.passed.load(Ordering::SeqCst);
    let alone = rig.spawn(request("another prompt of some length"));
    rig.held(1).await;
    alone.abort();
    eventually(|| rig.processor.stats().abandoned == 2).await;
    rig.model.turnstile.open();
    eventually(|| rig.processor.stats().generations_cancelled == 1).await;
    assert_eq!(
        rig.model.turnstile.passed.load(Ordering::SeqCst),
        passed + 1,
        "it stopped after the chunk it was in"
    );
    eventually(|| rig.admission.running() == 0).await;
}

#[tokio::test]
async fn a_deadline_fails_the_request_and_stops_its_generation() {
    let rig = rig().await;
    rig.model.turnstile.close();
    let deadline = rig.clock.deadline(Duration::from_millis(500));
    let error = rig
        .processor
        .run(&Caller::itself("a"), request(TEXT), deadline)
        .await
        .unwrap_err();
    assert_eq!(error, ProcessError::Deadline);
    rig.model.turnstile.open();
    eventually(|| rig.processor.stats().generations_cancelled == 1).await;
    assert_eq!(rig.processor.stats().deadline_exceeded, 1);
}

#[tokio::test]
async fn long_deadline_does_not_follow_a_flight_with_a_short_one() {
    let rig = rig().await;
    rig.model.turnstile.close();
    let (processor, soon) = (
        rig.processor.clone(),
        rig.clock.deadline(Duration::from_secs(20)),
    );
    let hasty = tokio::spawn(async move {
        let request = request(TEXT);
        processor.run(&Caller::itself("a"), request, soon).await
    });
    rig.held(1).await;
    let patient = rig.spawn(request(TEXT));
    rig.held(2).await;
    rig.model.turnstile.open();
    assert!(!hasty.await.unwrap().unwrap().coalesced);
    assert!(!patient.await.unwrap().unwrap().coalesced);
}

#[tokio::test]
async fn more_than_slots_and_queue_hold_is_refused_at_once() {
    let rig = rig_of(1, 1).await;
    rig.model.turnstile.close();
    let running = rig.spawn(request("the first of three"));
    rig.held(1).await;
    let queued = rig.spawn(request("the second of three"));
    eventually(|| rig.admission.queued() == 1).await;
    let refused = rig
        .run("a", request("the third of three"))
        .await
        .unwrap_err();
    assert_eq!(
        refused,
        ProcessError::Busy {
            running: 1,
            queued: 1,
            room_in: Duration::ZERO,
        }
    );
    // Neither hits nor followers need a slot.
    let follower = rig.spawn(request("the second of three"));
    rig.model.turnstile.open();
    for request in [running, queued, follower] {
        request.await.unwrap().unwrap();
    }
    assert_eq!(rig.processor.stats().busy, 1);
}

#[tokio::test]
async fn queued_request_rechecks_the_response_cache() {
    let rig = rig_of(1, 8).await;
    let other_gateway = rig_on(Arc::clone(&rig.node), rig.cluster.clone(), 1, 8).await;
    rig.model.turnstile.close();
    let running = rig.spawn(request("the running request"));
    rig.held(1).await;
    let waiting = rig.spawn(request(TEXT));
    eventually(|| rig.admission.queued() == 1).await;
    let known = other_gateway.run_ok("a", request(TEXT)).await;
    tokio::time::sleep(compute::RECHECK_AFTER * 5).await;
    rig.model.turnstile.open();
    running.await.unwrap().unwrap();
    let found = waiting.await.unwrap().unwrap();
    assert_eq!(
        (found.cache, found.output()),
        (CacheUse::Response, known.output())
    );
    assert_eq!(rig.begun(), 1);
}

#[tokio::test]
async fn unavailable_cache_only_costs_a_computation() {
    let rig = rig().await;
    let baseline = rig.run_ok("a", request(TEXT)).await;
    rig.stop_cache().await;
    let degraded = rig.run_ok("a", request(TEXT)).await;
    assert_eq!(degraded.cache, CacheUse::None);
    assert_eq!(degraded.output(), baseline.output());
    assert_eq!(rig.processor.stats().lookups_in_doubt, 3);
}

#[tokio::test]
async fn full_cache_is_not_offered_unreachable_blocks() {
    let rig = rig().await;
    rig.run_ok("full", request(TEXT)).await;
    let stats = rig.processor.stats();
    assert_eq!((stats.blocks_stored, stats.blocks_refused), (0, 1));
}

#[tokio::test]
async fn blocks_of_another_form_are_misses() {
    let rig = rig().await;
    let inputs = *rig.model.key_inputs();
    let tokens = Vec::from_iter(TEXT.bytes().map(u32::from));
    for (service, dtype, cache) in [
        ("a", Dtype::F32, CacheUse::Prefix),
        ("b", Dtype::F16, CacheUse::None),
    ] {
        let domain = rig
            .cluster
            .services()
            .numbers_domain(service, None)
            .unwrap();
        let space = KeySpace::new(&domain.effective, &inputs);
        // The keys are those of the model, whatever the form.
        let mut form = inputs;
        form.layout.dtype = dtype;
        let mut payload = fake::payload(&tokens, 0);
        payload.truncate(if dtype == Dtype::F16 { 32 } else { 64 });
        let mut chain = Chain::new(space, form, &tokens);
        let block = chain
            .seal(SealedBlock { index: 0, payload }, &tokens)
            .unwrap();
        let mut written = WrittenChain {
            addresses: chain.matchable(),
            writer: None,
        };
        let put = written.put(&rig.cluster, &domain, block, rig.clock.deadline(WITHIN));
        assert!(put.await.unwrap());
        assert_eq!(rig.run_ok(service, fresh(TEXT)).await.cache, cache);
    }
}

#[tokio::test]
async fn a_failing_model_fails_all_who_wait_alike_and_the_next_request_is_served() {
    let rig = rig().await;
    let expected = [
        (
            Fault::Fail,
            ProcessError::Model {
                reason: "told to".to_owned(),
            },
        ),
        (Fault::Panic, ProcessError::Lost),
    ];
    for (fault, error) in expected {
        *rig.model.fault.lock() = fault;
        rig.model.turnstile.close();
        let leader = rig.spawn(request(TEXT));
        rig.held(1).await;
        let follower = rig.spawn(request(TEXT));
        eventually(|| rig.processor.inner.flights.subscriptions() == 2).await;
        rig.model.turnstile.open();
        assert_eq!(leader.await.unwrap().unwrap_err(), error);
        assert_eq!(follower.await.unwrap().unwrap_err(), error);
    }
    *rig.model.fault.lock() = Fault::None;
    rig.run_ok("a", request(TEXT)).await;
    let long = rig.run("a", request(&"x".repeat(64))).await.unwrap_err();
    assert_eq!(
        long,
        ProcessError::PromptTooLong {
            tokens: 64,
            context_tokens: 64
        }
    );
    eventually(|| rig.admission.running() == 0).await;
}

#[tokio::test]
async fn a_gateway_actor_killed_under_load_fails_the_waiting_clearly_and_harms_no_other() {
    let rig = rig_of(1, 8).await;
    rig.model.turnstile.close();
    let running = rig.spawn(request("the running request"));
    rig.held(1).await;
    let waiting = rig.spawn(request("the waiting request"));
    eventually(|| rig.admission.queued() == 1).await;
    rig.actor.kill();
    assert_eq!(waiting.await.unwrap().unwrap_err(), ProcessError::Stopped);
    let (restarted, _task) = GatewayActor::spawn(None, GatewayActor, rig.admission.clone())
        .await
        .unwrap();
    let next = rig.spawn(request("the next request"));
    rig.model.turnstile.open();
    running.await.unwrap().unwrap();
    next.await.unwrap().unwrap();
    restarted.stop(None);
}

#[tokio::test]
async fn stats_count_requests_and_tokens() {
    let rig = rig().await;
    rig.run_ok("a", request(TEXT)).await;
    rig.run_ok("a", fresh(TEXT)).await;
    rig.run_ok("a", request(TEXT)).await;
    let stats = rig.processor.stats();
    assert_eq!(
        (
            stats.total_requests,
            stats.cached_requests,
            stats.prefix_hits
        ),
        (3, 1, 1)
    );
    assert_eq!(
        (stats.tokens_reused, stats.tokens_computed),
        (20 + 21, 21 + 1)
    );
    assert_eq!(
        (stats.first_token_cold.count, stats.first_token_warm.count),
        (1, 1)
    );
    assert_eq!((stats.latency.count, stats.errors), (3, 0));
    assert!((stats.hit_rate - 2.0 / 3.0).abs() < 1e-9);
}

#[tokio::test]
async fn conversation_continues_its_history_and_computes_only_new_text() {
    let rig = rig().await;
    let send = async |session: &str, text: &str| {
        let request = ProcessRequest {
            session_id: Some(session.to_owned()),
            ..request(text)
        };
        let deadline = rig.clock.deadline(WITHIN);
        let stream = rig
            .processor
            .converse(&Caller::itself("a"), request, deadline)
            .await?;
        stream.whole().await
    };
    let first = send("s", TEXT).await.unwrap();
    let second = send("s", " and more").await.unwrap();
    assert_eq!(second.output().prompt_tokens, 21 + 6 + 9);
    assert_eq!(
        second.reused_tokens, 24,
        "all whole blocks of what was said"
    );
    let alone = rig
        .run_ok("a", fresh(&format!("{TEXT}{} and more", first.text())))
        .await;
    assert_eq!(alone.text(), second.text());
    let other = send("t", " and more").await.unwrap();
    assert_eq!(other.output().prompt_tokens, 9, "another conversation");

    let request = ProcessRequest {
        session_id: Some("s".to_owned()),
        ..request(" slow")
    };
    let deadline = rig.clock.deadline(WITHIN);
    let a = Caller::itself("a");
    let slow = rig.processor.converse(&a, request, deadline).await.unwrap();
    send("s", " quick").await.unwrap();
    assert_eq!(
        slow.whole().await.unwrap_err(),
        ProcessError::ConversationMoved
    );
    rig.stop_cache().await;
    let degraded = send("s", " again").await.unwrap_err();
    assert_matches!(degraded, ProcessError::Entry(_), "never begun anew");
}

#[tokio::test]
async fn a_batch_computes_equal_requests_once_and_fails_each_for_itself() {
    let rig = rig().await;
    let requests = vec![
        fresh("one"),
        fresh("two"),
        fresh(&"x".repeat(64)),
        fresh("one"),
        fresh("three"),
        fresh("one"),
    ];
    let deadline = rig.clock.deadline(WITHIN);
    let outcomes = rig
        .processor
        .run_all(&Caller::itself("a"), requests, deadline)
        .await;
    let text = |index: usize| outcomes[index].as_ref().unwrap().text().to_owned();
    assert_eq!(rig.begun(), 3);
    assert_eq!((text(3), text(5)), (text(0), text(0)));
    assert_eq!(text(1), rig.run_ok("a", request("two")).await.text());
    assert_eq!(text(4), rig.run_ok("a", request("three")).await.text());
    assert_matches!(outcomes[2], Err(ProcessError::PromptTooLong { .. }));
    let coalesced = |index: usize| outcomes[index].as_ref().unwrap().coalesced;
    assert_eq!(
        (coalesced(0), coalesced(3), coalesced(5)),
        (false, true, true)
    );
}
