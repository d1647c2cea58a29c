//! Tests of the external backend with model servers that respond, are down, reject requests or disconnect.

use std::collections::VecDeque;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::watch;
use ultrakv_actors::Entropy;
use ultrakv_config::{OutboundSettings, TargetSettings};

use super::*;
use crate::process::{Finish, Prompt, Sampling};

/// The scripted response to the next request, whichever server gets it.
#[derive(Clone, Copy)]
enum Action {
    /// Streams these pieces, followed by the usage.
    Stream(&'static [&'static str]),
    /// Streams this text, and drops the connection once the caller has received it.
    BreakOff(&'static str),
    /// Returns this text in one JSON object, like a server that does not stream.
    Whole(&'static str),
    /// Returns an error with this status and message.
    Refuse(u16, &'static str),
}

/// The scripted responses of the servers, and the requests that they received.
#[derive(Clone)]
struct Script {
    /// Bytes of text that the current caller has received.
    received: watch::Sender<usize>,
    actions: Arc<Mutex<VecDeque<Action>>>,
    requests: Arc<Mutex<Vec<(usize, Value)>>>,
}

impl Script {
    fn play(&self, actions: &[Action]) {
        self.requests.lock().clear();
        *self.actions.lock() = actions.iter().copied().collect();
    }

    fn requests(&self) -> usize {
        self.requests.lock().len()
    }
}

fn usage() -> Value {
    json!({"prompt_tokens": 9, "completion_tokens": 2, "prompt_tokens_details": {"cached_tokens": 4}})
}

fn respond(script: &Script, action: Action) -> Response {
    let event = |value: &Value| Ok(Bytes::from(format!("data: {value}\n\n")));
    let chunks_of_text = |pieces: &[&str]| -> Vec<Result<Bytes, std::io::Error>> {
        let piece = |text: &&str| event(&json!({"choices": [{"text": text}]}));
        pieces.iter().map(piece).collect()
    };
    let events = |body| ([("content-type", "text/event-stream")], body).into_response();
    match action {
        Action::Stream(pieces) => {
            let mut streamed = chunks_of_text(pieces);
            streamed.push(event(
                &json!({"choices": [{"text": "", "finish_reason": "length"}]}),
            ));
            streamed.push(event(&json!({"choices": [], "usage": usage()})));
            streamed.push(Ok(Bytes::from_static(b"data: [DONE]\n\n")));
            events(Body::from_stream(stream::iter(streamed)))
        }
        Action::BreakOff(text) => {
            let mut received = script.received.subscribe();
            let end = async move {
                let _received = received.wait_for(|received| *received >= text.len()).await;
                Err(std::io::Error::other("told to"))
            };
            let streamed = if text.is_empty() {
                Vec::new()
            } else {
                chunks_of_text(&[text])
            };
            events(Body::from_stream(
                stream::iter(streamed).chain(stream::once(end)),
            ))
        }
        Action::Whole(text) => {
            let choice = json!({"text": text, "finish_reason": "stop"});
            axum::Json(json!({"choices": [choice], "usage": usage()})).into_response()
        }
        Action::Refuse(status, message) => {
            let status = StatusCode::from_u16(status).unwrap();
            (status, axum::Json(json!({"error": {"message": message}}))).into_response()
        }
    }
}

async fn serve(number: usize, script: Script) -> TargetSettings {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let completions = async move |State(script): State<Script>,
                                  axum::Json(body): axum::Json<Value>| {
        script.requests.lock().push((number, body));
        let action = script.actions.lock().pop_front();
        respond(
            &script,
            action.unwrap_or(Action::Refuse(503, "nothing to say")),
        )
    };
    let router = Router::new().route("/v1/completions", post(completions));
    tokio::spawn(async move { axum::serve(listener, router.with_state(script)).await });
    TargetSettings {
        url: Some(url.parse().unwrap()),
        ..TargetSettings::default()
    }
}

/// Two servers of one model.
async fn servers(salted: bool) -> (Servers, Script) {
    let script = Script {
        received: watch::Sender::new(0),
        actions: Arc::default(),
        requests: Arc::default(),
    };
    let mut outbound = OutboundSettings::default();
    for (number, name) in ["left", "right"].into_iter().enumerate() {
        let target = serve(number, script.clone()).await;
        outbound.targets.insert(name.to_owned(), target);
    }
    let outbound = Outbound::new(&outbound, &Clock::machine(), &Entropy::seeded(1)).unwrap();
    let settings = ModelSettings {
        name: Some("m".to_owned()),
        servers: vec!["left".to_owned(), "right".to_owned()],
        server_salt: salted,
        ..ModelSettings::default()
    };
    let servers = Servers::new(&settings, &outbound).unwrap().unwrap();
    servers.fleet.list_models().await;
    (servers, script)
}

const GREEDY: f64 = 0.0;
const FREE: f64 = 1.0;

/// The text that a caller has received.
struct Received<'a>(String, &'a Script);

impl Sink for Received<'_> {
    fn report(&mut self, event: UpstreamEvent<'_>) {
        if let UpstreamEvent::Data(text, _) = event {
            self.0.push_str(str::from_utf8(text).unwrap());
            self.1.received.send_replace(self.0.len());
        }
    }
}

/// Sends a request, and returns its result and the text that was streamed.
async fn generate(
    servers: &Servers,
    script: &Script,
    temperature: f64,
) -> (Result<ModelOutput, ProcessError>, String) {
    let sampling = Sampling {
        tokens_max: Some(2),
        temperature,
        top_p: 1.0,
        seed: None,
        stop: Vec::new(),
    };
    let prompt = Prompt::Text("hello".to_owned());
    let request = UpstreamRequest {
        raw: RawRequest::of("m", &prompt, &sampling),
        form: Form::Text,
        salt: "salt",
        tenant: None,
        is_reproducible: sampling.is_reproducible(),
        is_kept: false,
        may_store: true,
    };
    let mut streamed = Received(String::new(), script);
    script.received.send_replace(0);
    let result = servers.generate(request, &mut streamed);
    let result = result
        .await
        .map(|completed| completed.output)
        .map_err(|failure| match failure {
            Failure::Rejected(rejection) => ProcessError::Refused {
                reason: rejection.message(),
            },
            Failure::Error(error) => error,
        });
    (result, streamed.0)
}

#[tokio::test]
async fn output_has_the_servers_text_and_usage() {
    let (servers, script) = servers(true).await;
    script.play(&[Action::Stream(&["one ", "two"]), Action::Whole("one two")]);
    for finish in [Finish::Length, Finish::Stop] {
        let (result, streamed) = generate(&servers, &script, FREE).await;
        let expected = ModelOutput {
            text: "one two".to_owned(),
            prompt_tokens: 9,
            completion_tokens: 2,
            finish,
            reused_tokens: 4,
        };
        assert_eq!((result, streamed.as_str()), (Ok(expected), "one two"));
    }
    let requests = script.requests.lock().clone();
    assert_eq!(
        requests[0].0, requests[1].0,
        "equal prompts go to one server"
    );
    assert_eq!(requests[0].1["cache_salt"], "salt");
    assert_eq!(requests[0].1["model"], "m");
}

#[tokio::test]
async fn salt_is_not_sent_when_disabled() {
    let (servers, script) = servers(false).await;
    script.play(&[Action::Stream(&["one"])]);
    generate(&servers, &script, FREE)
        .await
        .0
        .expect("an answer");
    assert_eq!(script.requests.lock()[0].1.get("cache_salt"), None);
}

#[tokio::test]
async fn request_fails_over_and_the_working_server_is_then_tried_first() {
    let (servers, script) = servers(true).await;
    let unavailable = Action::Refuse(503, "starting");
    let yes = Action::Stream(&["yes"]);
    script.play(&[unavailable, Action::BreakOff(""), yes, yes]);
    for _ in 0..2 {
        assert_eq!(generate(&servers, &script, FREE).await.1, "yes");
    }
    let order: Vec<usize> = script
        .requests
        .lock()
        .iter()
        .map(|(number, _)| *number)
        .collect();
    assert_ne!(order[0], order[1]);
    assert_eq!(order[2], order[3]);
}

#[tokio::test]
async fn broken_response_resumes_elsewhere_only_if_reproducible() {
    let (servers, script) = servers(true).await;
    let broken = Action::BreakOff("one t");
    script.play(&[broken, Action::Stream(&["on", "e two", " three"])]);
    let (result, streamed) = generate(&servers, &script, GREEDY).await;
    assert_eq!(streamed, "one two three");
    assert_eq!(result.expect("an answer").text, streamed);

    script.play(&[broken, Action::Stream(&["one two"])]);
    assert_eq!(
        generate(&servers, &script, FREE).await.0,
        Err(ProcessError::Lost)
    );
    assert_eq!(script.requests(), 1, "chance would say something else");

    script.play(&[broken, Action::Stream(&["one more"])]);
    let (result, streamed) = generate(&servers, &script, GREEDY).await;
    assert_eq!(
        (result, streamed.as_str()),
        (Err(ProcessError::Lost), "one t")
    );

    script.play(&[broken, Action::Stream(&["one"])]);
    assert_eq!(
        generate(&servers, &script, GREEDY).await.0,
        Err(ProcessError::Lost),
        "it ends too early"
    );
}

#[tokio::test]
async fn invalid_request_returns_the_servers_message_without_a_retry() {
    let (servers, script) = servers(true).await;
    script.play(&[Action::Refuse(400, "at most 5 tokens")]);
    let reason = "at most 5 tokens".to_owned();
    let refused = generate(&servers, &script, FREE).await.0;
    assert_eq!(refused, Err(ProcessError::Refused { reason }));
    assert_eq!(script.requests(), 1);
}

#[tokio::test]
async fn request_fails_when_all_servers_are_unavailable() {
    let (servers, script) = servers(true).await;
    script.play(&[]);
    assert_eq!(
        generate(&servers, &script, FREE).await.0,
        Err(ProcessError::ServersAway)
    );
    assert_eq!(script.requests(), 3);
}
