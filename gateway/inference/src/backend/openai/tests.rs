//! Tests of the external backend with model servers that respond, are down, reject requests or disconnect.

use std::collections::VecDeque;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use ultrakv_actors::Entropy;
use ultrakv_config::{OutboundSettings, TargetSettings};

use super::*;

/// What the next request gets, whichever server it goes to.
#[derive(Clone, Copy)]
enum Act {
    /// These pieces, and what they cost.
    Say(&'static [&'static str]),
    /// This, and when it has been heard the connection ends.
    BreakOff(&'static str),
    /// The same in one object, as a server that does not stream.
    Whole(&'static str),
    /// A refusal.
    Refuse(u16, &'static str),
}

/// What servers will do, and what they were asked.
#[derive(Clone)]
struct Script {
    /// Bytes of text that the present caller has been given.
    heard: watch::Sender<usize>,
    acts: Arc<Mutex<VecDeque<Act>>>,
    asked: Arc<Mutex<Vec<(usize, Value)>>>,
}

impl Script {
    fn play(&self, acts: &[Act]) {
        self.asked.lock().clear();
        *self.acts.lock() = acts.iter().copied().collect();
    }

    fn asked(&self) -> usize {
        self.asked.lock().len()
    }
}

fn usage() -> Value {
    json!({"prompt_tokens": 9, "completion_tokens": 2, "prompt_tokens_details": {"cached_tokens": 4}})
}

fn answer(script: &Script, act: Act) -> Response {
    let event = |value: &Value| Ok(Bytes::from(format!("data: {value}\n\n")));
    let say = |pieces: &[&str]| -> Vec<Result<Bytes, std::io::Error>> {
        let piece = |text: &&str| event(&json!({"choices": [{"text": text}]}));
        pieces.iter().map(piece).collect()
    };
    let events = |body| ([("content-type", "text/event-stream")], body).into_response();
    match act {
        Act::Say(pieces) => {
            let mut said = say(pieces);
            said.push(event(
                &json!({"choices": [{"text": "", "finish_reason": "length"}]}),
            ));
            said.push(event(&json!({"choices": [], "usage": usage()})));
            said.push(Ok(Bytes::from_static(b"data: [DONE]\n\n")));
            events(Body::from_stream(stream::iter(said)))
        }
        Act::BreakOff(text) => {
            let mut heard = script.heard.subscribe();
            let end = async move {
                let _heard = heard.wait_for(|heard| *heard >= text.len()).await;
                Err(std::io::Error::other("told to"))
            };
            let said = if text.is_empty() {
                Vec::new()
            } else {
                say(&[text])
            };
            events(Body::from_stream(
                stream::iter(said).chain(stream::once(end)),
            ))
        }
        Act::Whole(text) => {
            let choice = json!({"text": text, "finish_reason": "stop"});
            axum::Json(json!({"choices": [choice], "usage": usage()})).into_response()
        }
        Act::Refuse(status, message) => {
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
        script.asked.lock().push((number, body));
        let act = script.acts.lock().pop_front();
        answer(&script, act.unwrap_or(Act::Refuse(503, "nothing to say")))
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
        heard: watch::Sender::new(0),
        acts: Arc::default(),
        asked: Arc::default(),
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
    (servers, script)
}

const GREEDY: f64 = 0.0;
const FREE: f64 = 1.0;

/// An answer, and the text that was handed out on the way.
async fn ask(
    (servers, script): (&Servers, &Script),
    temperature: f64,
) -> (Result<Answer, ProcessError>, String) {
    let sampling = Sampling {
        tokens_max: Some(2),
        temperature,
        top_p: 1.0,
        seed: None,
        stop: Vec::new(),
    };
    let prompt = Prompt::Text("hello".to_owned());
    let asked = UpstreamRequest {
        prompt: &prompt,
        sampling: &sampling,
        salt: "salt",
        relayed: None,
    };
    let mut said = String::new();
    script.heard.send_replace(0);
    let answer = servers.answer(asked, |heard| {
        if let UpstreamEvent::Chunk(_, text) = heard {
            said.push_str(text);
            script.heard.send_replace(said.len());
        }
    });
    let answer = answer
        .await
        .map(|completed| completed.answer)
        .map_err(|failure| match failure {
            Failure::Rejected(rejection) => ProcessError::Refused {
                reason: rejection.message(),
            },
            Failure::Error(error) => error,
        });
    (answer, said)
}

#[tokio::test]
async fn an_answer_carries_the_servers_text_and_figures() {
    let (servers, script) = servers(true).await;
    script.play(&[Act::Say(&["one ", "two"]), Act::Whole("one two")]);
    for finish in [Finish::Length, Finish::Stop] {
        let (answer, said) = ask((&servers, &script), FREE).await;
        let expected = Answer {
            text: "one two".to_owned(),
            prompt_tokens: 9,
            completion_tokens: 2,
            finish,
            reused_tokens: 4,
        };
        assert_eq!((answer, said.as_str()), (Ok(expected), "one two"));
    }
    let asked = script.asked.lock().clone();
    assert_eq!(asked[0].0, asked[1].0, "equal prompts go to one server");
    assert_eq!(asked[0].1["cache_salt"], "salt");
    assert_eq!(asked[0].1["model"], "m");
}

#[tokio::test]
async fn a_server_that_takes_no_salt_is_told_none() {
    let (servers, script) = servers(false).await;
    script.play(&[Act::Say(&["one"])]);
    ask((&servers, &script), FREE).await.0.expect("an answer");
    assert_eq!(script.asked.lock()[0].1.get("cache_salt"), None);
}

#[tokio::test]
async fn another_server_answers_when_one_is_away_and_is_asked_first_from_then_on() {
    let (servers, script) = servers(true).await;
    let away = Act::Refuse(503, "starting");
    let yes = Act::Say(&["yes"]);
    script.play(&[away, Act::BreakOff(""), yes, yes]);
    for _ in 0..2 {
        assert_eq!(ask((&servers, &script), FREE).await.1, "yes");
    }
    let order: Vec<usize> = script
        .asked
        .lock()
        .iter()
        .map(|(number, _)| *number)
        .collect();
    assert_ne!(order[0], order[1]);
    assert_eq!(order[2], order[3]);
}

#[tokio::test]
async fn a_broken_answer_goes_on_elsewhere_only_where_it_must_be_the_same() {
    let (servers, script) = servers(true).await;
    let broken = Act::BreakOff("one t");
    script.play(&[broken, Act::Say(&["on", "e two", " three"])]);
    let (answer, said) = ask((&servers, &script), GREEDY).await;
    assert_eq!(said, "one two three");
    assert_eq!(answer.expect("an answer").text, said);

    script.play(&[broken, Act::Say(&["one two"])]);
    assert_eq!(
        ask((&servers, &script), FREE).await.0,
        Err(ProcessError::Lost)
    );
    assert_eq!(script.asked(), 1, "chance would say something else");

    script.play(&[broken, Act::Say(&["one more"])]);
    let (answer, said) = ask((&servers, &script), GREEDY).await;
    assert_eq!((answer, said.as_str()), (Err(ProcessError::Lost), "one t"));

    script.play(&[broken, Act::Say(&["one"])]);
    assert_eq!(
        ask((&servers, &script), GREEDY).await.0,
        Err(ProcessError::Lost),
        "it ends too early"
    );
}

#[tokio::test]
async fn what_is_wrong_with_a_request_is_told_in_the_servers_words_and_asked_once() {
    let (servers, script) = servers(true).await;
    script.play(&[Act::Refuse(400, "at most 5 tokens")]);
    let reason = "at most 5 tokens".to_owned();
    let refused = ask((&servers, &script), FREE).await.0;
    assert_eq!(refused, Err(ProcessError::Refused { reason }));
    assert_eq!(script.asked(), 1);
}

#[tokio::test]
async fn when_all_are_away_the_caller_is_told_so() {
    let (servers, script) = servers(true).await;
    script.play(&[]);
    assert_eq!(
        ask((&servers, &script), FREE).await.0,
        Err(ProcessError::ServersAway)
    );
    assert_eq!(script.asked(), 6, "two servers, three rounds");
}
