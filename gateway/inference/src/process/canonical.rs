//! The canonical form of a request, and its digest: one byte string that encodes everything that affects the response.
//!
//! Two requests have the same form exactly when any response to one is valid for the other. The encoding must therefore be
//! injective: every part has a fixed size or a length prefix, and every optional part has a presence byte. Parameters that do
//! *not* affect the response are normalised away: greedy decoding (temperature 0) ignores `top_p` and the seed.
//!
//! The digest is not secret and does not separate services. Anything stored under it must be in the caller's effective domain.

use crate::backend::ChatMessage;
use crate::process::extension::Extension;
use crate::process::request::{ProcessRequest, Prompt, Sampling};

/// The version tag in the keys of cached responses. Changes when the encoding or the meaning of a stored response does.
const VERSION: &[u8] = b"ultrakv response 2";

/// The digest of a canonical request. Requests with equal digests can share a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequestKey([u8; 32]);

impl RequestKey {
    /// Digests a request. `model` identifies the weights, shapes and numerics: everything that makes two models respond differently.
    pub(crate) fn new(model: &[u8], request: &ProcessRequest) -> Self {
        Self(*blake3::hash(&canonical_form(model, request)).as_bytes())
    }

    /// Derives the key of a request that also has an extension: sampling filters, a relayed body or texts to score.
    pub(crate) fn extended(self, extension: &Extension) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0);
        match extension {
            Extension::None => return self,
            Extension::Filters(filters) => {
                hasher.update(&[1]).update(&filters.top_k.to_le_bytes());
                hasher
                    .update(&filters.presence_penalty.to_le_bytes())
                    .update(&filters.frequency_penalty.to_le_bytes());
            }
            Extension::Relay(request) => request.hash(hasher.update(&[2])),
            Extension::Request(request) => request.hash(hasher.update(&[4])),
            Extension::Score(texts) => {
                hasher.update(&[3]);
                for text in texts {
                    hasher.update(blake3::hash(text.as_bytes()).as_bytes());
                }
            }
        }
        Self(*hasher.finalize().as_bytes())
    }

    /// Derives the key of the same request to model servers whose weights `identity` stands for.
    pub(crate) fn with_weights(self, identity: &[u8]) -> Self {
        Self(blake3::keyed_hash(&self.0, identity).into())
    }

    /// Derives the key of the same request by a person. A hit would show what another has asked, so people share no responses.
    pub(crate) fn of_person(self, person: Option<&str>) -> Self {
        let Some(person) = person else {
            return self;
        };
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0).update(&[5]);
        Self(hasher.update(person.as_bytes()).finalize().into())
    }

    /// The key's bytes.
    pub(crate) const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Writes the canonical form of a request, which is hashed to its cache key. Cache directives, priority and salt do not affect the
/// response. The session does not either, but it is included because sessions are documented never to share responses.
fn canonical_form(model: &[u8], request: &ProcessRequest) -> Vec<u8> {
    let mut form = Form(Vec::with_capacity(256));
    form.bytes(VERSION);
    form.bytes(model);
    form.byte(request.api.tag());
    form.prompt(&request.prompt);
    form.sampling(&request.sampling);
    form.optional(request.session_id.as_ref(), |form, session| {
        form.bytes(session.as_bytes())
    });
    form.0
}

/// A builder of a request's canonical form, the bytes that are hashed to its cache key.
struct Form(Vec<u8>);

impl Form {
    fn byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    fn number(&mut self, number: u64) {
        self.0.extend_from_slice(&number.to_le_bytes());
    }

    /// Appends a byte string, prefixed with its length.
    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len().try_into().unwrap_or(u64::MAX));
        self.0.extend_from_slice(bytes);
    }

    fn optional<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            None => self.byte(0),
            Some(value) => {
                self.byte(1);
                write(self, value);
            }
        }
    }

    fn prompt(&mut self, prompt: &Prompt) {
        match prompt {
            Prompt::Text(text) => {
                self.byte(1);
                self.bytes(text.as_bytes());
            }
            Prompt::Rendered(text) => {
                self.byte(2);
                self.bytes(text.as_bytes());
            }
            Prompt::Tokens(tokens) => {
                self.byte(3);
                self.number(tokens.len().try_into().unwrap_or(u64::MAX));
                for token in tokens {
                    self.0.extend_from_slice(&token.to_le_bytes());
                }
            }
            Prompt::Chat(messages) => {
                self.byte(4);
                self.number(messages.len().try_into().unwrap_or(u64::MAX));
                for ChatMessage {
                    role,
                    content,
                    name,
                } in messages
                {
                    self.bytes(role.name().as_bytes());
                    self.bytes(content.as_bytes());
                    self.optional(name.as_ref(), |form, name| form.bytes(name.as_bytes()));
                }
            }
        }
    }

    fn sampling(&mut self, sampling: &Sampling) {
        self.optional(sampling.tokens_max, |form, tokens| {
            form.number(u64::from(tokens))
        });
        // Adding zero turns -0.0 into 0.0, which samples the same way.
        self.number((sampling.temperature + 0.0).to_bits());
        if sampling.temperature != 0.0 {
            self.number((sampling.top_p + 0.0).to_bits());
            self.optional(sampling.seed, Self::number);
        }
        self.number(sampling.stop.len().try_into().unwrap_or(u64::MAX));
        for stop in &sampling.stop {
            self.bytes(stop.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::backend::ChatRole;
    use crate::process::request::{CacheControl, InferenceApi, KeepHints, Priority};

    fn request(text: &str) -> ProcessRequest {
        ProcessRequest {
            api: InferenceApi::Process,
            prompt: Prompt::Text(text.to_owned()),
            sampling: Sampling {
                tokens_max: Some(100),
                temperature: 1.0,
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

    fn key(request: &ProcessRequest) -> RequestKey {
        RequestKey::new(b"weights", request)
    }

    #[test]
    fn every_input_that_affects_the_response_changes_the_key() {
        let base = request("hello");
        let mut keys = vec![key(&base), RequestKey::new(b"other weights", &base)];
        let changes: [fn(&mut ProcessRequest); 10] = [
            |it| it.api = InferenceApi::Chat,
            |it| it.prompt = Prompt::Text("hello ".to_owned()),
            |it| it.prompt = Prompt::Rendered("hello".to_owned()),
            |it| it.prompt = Prompt::Tokens(vec![104, 101]),
            |it| it.sampling.tokens_max = Some(101),
            |it| it.sampling.tokens_max = None,
            |it| it.sampling.temperature = 0.5,
            |it| it.sampling.top_p = 0.5,
            |it| it.sampling.seed = Some(0),
            |it| it.session_id = Some(String::new()),
        ];
        for change in changes {
            let mut changed = base.clone();
            change(&mut changed);
            keys.push(key(&changed));
        }
        let mut changed = base.clone();
        changed.sampling.stop = vec!["a".to_owned(), "b".to_owned()];
        keys.push(key(&changed));
        changed.sampling.stop = vec!["ab".to_owned()];
        keys.push(key(&changed));
        let count = keys.len();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), count);
    }

    #[test]
    fn irrelevant_parameters_do_not_change_the_key() {
        let base = request("hello");
        let mut other = base.clone();
        other.priority = Priority::Low;
        other.cache = CacheControl::NoCache;
        other.cache_salt = Some("salt".to_owned());
        assert_eq!(key(&base), key(&other));

        let mut greedy = base.clone();
        greedy.sampling.temperature = 0.0;
        let mut seeded = greedy.clone();
        seeded.sampling.seed = Some(7);
        seeded.sampling.top_p = 0.1;
        seeded.sampling.temperature = -0.0;
        assert_eq!(key(&greedy), key(&seeded));
    }

    fn any_request() -> impl Strategy<Value = ProcessRequest> {
        // A tiny alphabet makes neighbours that differ only in where one part ends and the next
        // begins, which is what a careless encoding would confuse.
        let text = || {
            proptest::collection::vec(prop_oneof![Just('a'), Just('\0')], 0..4)
                .prop_map(|chars| chars.into_iter().collect::<String>())
        };
        let message =
            (text(), proptest::option::of(text())).prop_map(|(content, name)| ChatMessage {
                role: ChatRole::User,
                content,
                name,
            });
        let prompt = prop_oneof![
            proptest::collection::vec(message, 0..3).prop_map(Prompt::Chat),
            text().prop_map(Prompt::Text),
            text().prop_map(Prompt::Rendered),
            proptest::collection::vec(0_u32..2, 0..3).prop_map(Prompt::Tokens),
        ];
        let sampling = (
            proptest::option::of(0_u32..2),
            prop_oneof![Just(0.0), Just(1.0)],
            prop_oneof![Just(0.5), Just(1.0)],
            proptest::option::of(0_u64..2),
            proptest::collection::vec(text(), 0..3),
        )
            .prop_map(|(tokens_max, temperature, top_p, seed, stop)| Sampling {
                tokens_max,
                temperature,
                top_p,
                seed,
                stop,
            });
        let api = prop_oneof![
            Just(InferenceApi::Process),
            Just(InferenceApi::Chat),
            Just(InferenceApi::Completion)
        ];
        (api, prompt, sampling, proptest::option::of(text())).prop_map(
            |(api, prompt, sampling, session_id)| ProcessRequest {
                api,
                prompt,
                sampling,
                session_id,
                ..request("")
            },
        )
    }

    /// The reference model: whether two requests can share a response, compared field by field.
    fn share_response(a: &ProcessRequest, b: &ProcessRequest) -> bool {
        let greedy = a.sampling.temperature == 0.0;
        a.api == b.api
            && a.prompt == b.prompt
            && a.session_id == b.session_id
            && a.sampling.tokens_max == b.sampling.tokens_max
            && a.sampling.temperature == b.sampling.temperature
            && a.sampling.stop == b.sampling.stop
            && (greedy
                || (a.sampling.top_p == b.sampling.top_p && a.sampling.seed == b.sampling.seed))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn forms_are_equal_exactly_when_responses_are(
            a in any_request(),
            b in any_request(),
            model in proptest::collection::vec(0_u8..2, 0..3),
            other in proptest::collection::vec(0_u8..2, 0..3),
        ) {
            let equal = canonical_form(&model, &a) == canonical_form(&other, &b);
            prop_assert_eq!(equal, model == other && share_response(&a, &b));
        }
    }
}
