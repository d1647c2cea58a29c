//! The response cache: complete responses, stored as evictable (`cached`) entries.
//!
//! A response is stored under its request's canonical key in the caller's effective domain, so it is never shared across
//! services, salts or purge generations, nor between people. An entry that cannot be read or decoded is a miss.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use ultrakv_actors::Domain;
use ultrakv_gateway_core::auth::Caller;

use crate::backend::Model;
use crate::process::canonical::RequestKey;
use crate::process::output::ModelOutput;
use crate::process::{CacheControl, Extension, Inner, ProcessRequest};

/// The key prefix that separates cached responses from other entries of the domain. It is not UTF-8, so no client's key begins with it.
const PREFIX: &[u8] = b"\xffultrakv:response:";
/// The version of the stored format; an entry of another version is a miss.
const FORMAT_VERSION: u32 = 1;

/// A response as it is stored.
#[derive(Debug, Serialize, Deserialize)]
struct Stored<A> {
    form: u32,
    #[serde(rename = "answer")]
    output: A,
}

/// What the response cache has for a request, and whether it takes the response.
#[derive(Default)]
pub(super) struct ResponseLookup {
    /// Meaningless if the request is not shareable.
    pub(super) key: RequestKey,
    pub(super) is_kept: bool,
    pub(super) found: Option<ModelOutput>,
}

impl Inner {
    /// Looks for a request's response. One from model servers is cached only if their weights are certain, unless the client asks for
    /// more.
    pub(super) async fn look_up(
        &self,
        caller: &Caller,
        request: &ProcessRequest,
        extension: &Extension,
        domain: Domain,
    ) -> ResponseLookup {
        if !request.is_shareable() {
            return ResponseLookup::default();
        }
        let service = &caller.service;
        let mut key = RequestKey::new(&self.model_identity, request)
            .extended(extension)
            .of_person(caller.identity.person());
        let mut is_cached = true;
        let mut expected = None;
        if let Model::Servers(servers) = &self.model {
            let (model, is_whole) = match extension {
                Extension::Relay(raw) => (&raw.model, !raw.refers_to_outside_data()),
                _ => (&servers.card().name, true),
            };
            let weights = servers.weights(model);
            is_cached = is_whole && weights.is_some_and(|it| it.is_certain)
                || request.cache == CacheControl::MaxStale;
            key = key.with_weights(&servers.epoch());
            key = weights.map_or(key, |it| key.with_weights(&it.digest));
            expected = weights.map(|weights| (servers, model, weights));
        }
        let mut found = None;
        if is_cached {
            found = Box::pin(self.cached_response(service, request, domain, &key)).await;
        }
        // The lists are read only every few seconds, in which a small model can restart.
        if found.is_some()
            && let Some((servers, model, weights)) = expected
            && !Box::pin(servers.has_weights(model, weights)).await
        {
            found = None;
        }
        ResponseLookup {
            key,
            is_kept: is_cached && self.writes_response(request),
            found,
        }
    }

    /// The domain and the key of the entry that caches a response. A user's responses are all in the domain that an erasure lists,
    /// whatever loss the service accepted at the time.
    pub(super) fn response_entry(
        &self,
        service: &str,
        request: &ProcessRequest,
        domain: Domain,
        key: &RequestKey,
    ) -> (Domain, Vec<u8>) {
        let mut name = [PREFIX, key.as_bytes()].concat();
        if let Some(salt) = &request.cache_salt
            && let Ok(lasting) = self.cluster.services().domain(service, Some(salt))
            && lasting.tag == domain.tag
            && lasting.effective != domain.effective
        {
            name.extend(domain.entry_name());
            return (lasting, name);
        }
        (domain, name)
    }
}

/// Encodes a response as the value of its cache entry. Returns `None` if serialization fails, which is not expected.
pub(super) fn encode(output: &ModelOutput) -> Option<Bytes> {
    serde_json::to_vec(&Stored {
        form: FORMAT_VERSION,
        output,
    })
    .ok()
    .map(Bytes::from)
}

/// Decodes a cached response from its entry's value. Returns `None` if it is malformed or of another version.
pub(super) fn decode(value: &[u8]) -> Option<ModelOutput> {
    let stored: Stored<ModelOutput> = serde_json::from_slice(value).ok()?;
    (stored.form == FORMAT_VERSION).then_some(stored.output)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::process::output::Finish;

    proptest! {
        #[test]
        fn stored_output_round_trips(text in ".*", tokens in any::<[u32; 3]>()) {
            let output = ModelOutput {
                text,
                prompt_tokens: tokens[0],
                completion_tokens: tokens[1],
                finish: Finish::Stop,
                reused_tokens: tokens[2],
            };
            prop_assert_eq!(decode(&encode(&output).unwrap()), Some(output));
        }

        #[test]
        fn anything_else_is_a_miss(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert_eq!(decode(&bytes), None);
        }
    }

    #[test]
    fn another_form_is_a_miss() {
        let output = ModelOutput {
            text: String::new(),
            prompt_tokens: 1,
            completion_tokens: 1,
            finish: Finish::Length,
            reused_tokens: 0,
        };
        let other = serde_json::to_vec(&Stored {
            form: FORMAT_VERSION + 1,
            output,
        })
        .unwrap();
        assert_eq!(decode(&other), None);
    }
}
