//! The client side of the `OpenAI` protocol: encodes requests and decodes streamed or complete responses. No I/O.
//!
//! Servers differ in which fields they send, so missing fields count as empty and unknown fields are ignored.
//!
//! # Source
//! `OpenAI` API reference, "Completions" and "Chat completions"; vLLM's `cache_salt`.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::backend::ChatMessage;
use crate::process::{Finish, Prompt, Sampling};

/// A request: its route below `/v1`, and its body.
pub(super) fn request(
    (model, salt): (&str, Option<&str>),
    prompt: &Prompt,
    sampling: &Sampling,
) -> (&'static str, Value) {
    let mut body = Map::new();
    let mut say = |name: &str, value: Value| body.insert(name.to_owned(), value);
    say("model", json!(model));
    let route = match prompt {
        Prompt::Text(text) | Prompt::Rendered(text) => {
            say("prompt", json!(text));
            "completions"
        }
        Prompt::Tokens(tokens) => {
            say("prompt", json!(tokens));
            "completions"
        }
        Prompt::Chat(messages) => {
            let messages: Vec<Value> = messages.iter().map(message).collect();
            say("messages", json!(messages));
            "chat/completions"
        }
    };
    if let Some(tokens_max) = sampling.tokens_max {
        say("max_tokens", json!(tokens_max));
    }
    say("temperature", json!(sampling.temperature));
    if sampling.temperature != 0.0 {
        say("top_p", json!(sampling.top_p));
        if let Some(seed) = sampling.seed {
            // Engines take a signed number; ours came in as one, or fits into it but for its sign.
            say("seed", json!(seed.cast_signed()));
        }
    }
    if !sampling.stop.is_empty() {
        say("stop", json!(sampling.stop));
    }
    if let Some(salt) = salt {
        say("cache_salt", json!(salt));
    }
    say("stream", json!(true));
    say("stream_options", json!({"include_usage": true}));
    (route, Value::Object(body))
}

fn message(message: &ChatMessage) -> Value {
    let mut value = json!({"role": message.role.name(), "content": message.content});
    if let (Some(name), Some(fields)) = (&message.name, value.as_object_mut()) {
        fields.insert("name".to_owned(), json!(name));
    }
    value
}

/// A chunk of an answer, or a whole one.
#[derive(Debug, Default, Deserialize)]
struct Chunk {
    #[serde(default)]
    choices: Vec<Choice>,
    usage: Option<Usage>,
    error: Option<Value>,
}

#[derive(Debug, Default, Deserialize)]
struct Choice {
    text: Option<String>,
    delta: Option<Message>,
    message: Option<Message>,
    finish_reason: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Message {
    content: Option<String>,
}

/// What an answer cost, in the server's own figures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Usage {
    #[serde(default)]
    pub(super) prompt_tokens: u32,
    #[serde(default)]
    pub(super) completion_tokens: u32,
    prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
struct PromptDetails {
    cached_tokens: Option<u32>,
}

impl Usage {
    /// Prompt tokens that the server did not have to compute.
    pub(super) fn cached_tokens(self) -> u32 {
        let details = self.prompt_tokens_details.unwrap_or_default();
        details.cached_tokens.unwrap_or(0).min(self.prompt_tokens)
    }
}

/// Reads an answer as it comes.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The beginning of a line whose end has not come.
    rest: Vec<u8>,
    /// Whether the server said that nothing follows.
    pub(super) done: bool,
    /// Why the text ended, once it has.
    pub(super) finish: Option<Finish>,
    /// What it cost, once the server has said so.
    pub(super) usage: Option<Usage>,
}

/// Why the rest of a response cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadError {
    /// It is not of this protocol.
    Form,
    /// The server says in the middle of it that it failed.
    Failed(String),
}

impl Reader {
    /// Takes the next bytes of an event stream, and hands out the text in them.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<String, ReadError> {
        self.rest.extend_from_slice(bytes);
        let mut text = String::new();
        let mut rest = std::mem::take(&mut self.rest);
        let Some(end) = rest.iter().rposition(|byte| *byte == b'\n') else {
            self.rest = rest;
            return Ok(text);
        };
        self.rest = rest.split_off(end + 1);
        for line in rest.split(|byte| *byte == b'\n') {
            let Some(data) = line.strip_prefix(b"data:") else {
                // Comments, event names, and the empty lines between events.
                continue;
            };
            match data.trim_ascii() {
                b"[DONE]" => self.done = true,
                data => text.push_str(&self.whole(data)?),
            }
        }
        Ok(text)
    }

    /// Takes one object: a chunk, or all of an answer that does not come in chunks.
    pub(super) fn whole(&mut self, json: &[u8]) -> Result<String, ReadError> {
        let chunk: Chunk = serde_json::from_slice(json).map_err(|_| ReadError::Form)?;
        if let Some(error) = chunk.error {
            return Err(ReadError::Failed(told(&error)));
        }
        self.usage = chunk.usage.or(self.usage);
        let Some(choice) = chunk.choices.into_iter().next() else {
            return Ok(String::new());
        };
        match choice.finish_reason.as_deref() {
            None => {}
            Some("length") => self.finish = Some(Finish::Length),
            Some(_) => self.finish = Some(Finish::Stop),
        }
        let said = choice.delta.or(choice.message).unwrap_or_default();
        Ok(choice.text.or(said.content).unwrap_or_default())
    }
}

/// What a server says about its refusal: the message of an error object, wherever servers put it.
pub(super) fn refusal(body: &[u8]) -> String {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    told(body.get("error").unwrap_or(&body))
}

fn told(error: &Value) -> String {
    /// More than any refusal needs to say.
    const CHARS_MAX: usize = 500;
    let words = ["message", "detail"]
        .iter()
        .find_map(|name| error.get(name));
    let words = words.unwrap_or(error);
    let words = words.as_str().unwrap_or("no reason given");
    words.chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::backend::ChatRole;

    const STREAM: &str = ": a comment\r\n\r\n\
        data: {\"choices\": [{\"index\": 0, \"delta\": {\"role\": \"assistant\", \"content\": \"\"}}]}\r\n\r\n\
        data: {\"choices\": [{\"delta\": {\"content\": \"¡Sí\"}}], \"usage\": null}\n\n\
        data:{\"choices\": [{\"text\": \"!\", \"finish_reason\": null}]}\n\n\
        data: {\"choices\": [{\"delta\": {}, \"finish_reason\": \"length\"}]}\n\n\
        data: {\"choices\": [], \"usage\": {\"prompt_tokens\": 9, \"completion_tokens\": 2, \"prompt_tokens_details\": {\"cached_tokens\": 4}}}\n\n\
        data: [DONE]\n\n";

    proptest! {
        #[test]
        fn a_stream_reads_the_same_however_it_is_cut(
            cuts in proptest::collection::vec(0..STREAM.len(), 0..8),
        ) {
            let mut cuts = cuts;
            cuts.sort_unstable();
            cuts.push(STREAM.len());
            let (mut reader, mut text, mut from) = (Reader::default(), String::new(), 0);
            for cut in cuts {
                text.push_str(&reader.read(&STREAM.as_bytes()[from..cut]).unwrap());
                from = cut;
            }
            prop_assert_eq!(text, "¡Sí!");
            prop_assert!(reader.done);
            prop_assert_eq!(reader.finish, Some(Finish::Length));
            let usage = reader.usage.unwrap();
            let figures = (usage.prompt_tokens, usage.completion_tokens, usage.cached_tokens());
            prop_assert_eq!(figures, (9, 2, 4));
        }

        #[test]
        fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..128)) {
            let _ = Reader::default().read(&[b"data:", bytes.as_slice(), b"\n"].concat());
            let _ = refusal(&bytes);
        }
    }

    #[test]
    fn a_whole_answer_is_read_too() {
        let mut reader = Reader::default();
        let whole = r#"{"choices": [{"message": {"role": "assistant", "content": "Yes."}, "finish_reason": "stop"}], "usage": {"prompt_tokens": 3, "completion_tokens": 2}}"#;
        assert_eq!(reader.whole(whole.as_bytes()), Ok("Yes.".to_owned()));
        assert_eq!(reader.finish, Some(Finish::Stop));
        assert_eq!(reader.usage.unwrap().prompt_tokens, 3);
    }

    #[test]
    fn a_failure_in_the_middle_is_no_text() {
        let read = |line: &str| Reader::default().read(format!("data: {line}\n").as_bytes());
        let failed = read(r#"{"error": {"message": "out of memory", "code": 500}}"#);
        assert_eq!(failed, Err(ReadError::Failed("out of memory".to_owned())));
        assert_eq!(read("<html>"), Err(ReadError::Form));
    }

    #[test]
    fn refusals_are_told_in_the_servers_words() {
        let rows = [
            (r#"{"error": {"message": "too long"}}"#, "too long"),
            (r#"{"message": "too long", "object": "error"}"#, "too long"),
            (r#"{"detail": "too long"}"#, "too long"),
            ("<html>", "no reason given"),
        ];
        for (body, told) in rows {
            assert_eq!(refusal(body.as_bytes()), told);
        }
    }

    #[test]
    fn a_request_says_what_was_asked_and_no_more() {
        let sampling = Sampling {
            tokens_max: Some(5),
            temperature: 0.0,
            top_p: 0.5,
            seed: Some(7),
            stop: Vec::new(),
        };
        let prompt = Prompt::Text("hello".to_owned());
        let (route, body) = request(("m", None), &prompt, &sampling);
        let expected = json!({"model": "m", "prompt": "hello", "max_tokens": 5, "temperature": 0.0,
            "stream": true, "stream_options": {"include_usage": true}});
        assert_eq!((route, body), ("completions", expected));

        let warm = Sampling {
            temperature: 1.0,
            seed: Some(u64::MAX),
            stop: vec!["\n".to_owned()],
            ..sampling
        };
        let said = ChatMessage {
            role: ChatRole::User,
            content: "hi".to_owned(),
            name: None,
        };
        let (route, body) = request(("m", Some("s")), &Prompt::Chat(vec![said]), &warm);
        assert_eq!(route, "chat/completions");
        assert_eq!(body["messages"], json!([{"role": "user", "content": "hi"}]));
        assert_eq!(
            (&body["seed"], &body["cache_salt"]),
            (&json!(-1), &json!("s"))
        );
        assert_eq!(
            (&body["top_p"], &body["stop"]),
            (&json!(0.5), &json!(["\n"]))
        );
    }
}
