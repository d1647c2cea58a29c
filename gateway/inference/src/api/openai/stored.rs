//! Responses that model servers store.
//!
//! A stored response stays on the server that made it. Its id gets a suffix that only this cluster can compute from the service,
//! the person, the server and the id, so every node finds the server, and no other party can use the response.

use axum::extract::{Path, Request, State};
use axum::response::Response;
use bytes::Bytes;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;

use super::relay::ClientHead;
use crate::backend::{Api, Object, RawRequest, json_text};
use crate::process::Processor;

const PREVIOUS: &str = "previous_response_id";

/// Returns a response that a model server has stored.
#[utoipa::path(get, path = "/v1/responses/{id}", tag = "openai",
    params(("id" = String, Path, description = "The response's id.")),
    responses(
        (status = 200, description = "The response.", body = Object),
        (status = 404, description = "The caller has no such response."),
    ))]
pub(super) async fn retrieve(
    State(processor): State<Processor>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    if request
        .uri()
        .query()
        .is_some_and(|query| query.split('&').any(|it| it == "stream=true"))
    {
        let detail = "only background responses can be streamed again, and those are refused";
        return Err(Problem::bad_request("field_invalid", detail).param("stream"));
    }
    let ids = Ids::new(&processor, &caller)?;
    let (server, id) = ids.open(&processor, &id)?;
    let mut raw = RawRequest::new(
        Api::Retrieval,
        &processor.model().name,
        Object::without_fields(Bytes::new()),
    );
    raw.path = format!("{}/{id}", raw.path);
    raw.server = Some(server);
    let head = ClientHead::read(&request, &mut raw)?;
    drop(request);
    head.send(&processor, &caller, deadline, raw, None, Some(ids))
        .await
}

/// The secret key with which a service, or a person in it, signs response ids. A signed id also names the server that stores the response.
pub(super) struct Ids([u8; 32]);

impl Ids {
    fn new(processor: &Processor, caller: &Caller) -> Result<Self, Problem> {
        let person = caller.identity.person().unwrap_or_default();
        let purpose = [&b"\xffultrakv:response ids"[..], person.as_bytes()].concat();
        let key = processor.service_key(&caller.service, &purpose);
        key.map(Self).map_err(|error| error.problem("input"))
    }

    /// Directs a request for a new response to the server of the response that it continues.
    pub(super) fn prepare(
        processor: &Processor,
        caller: &Caller,
        raw: &mut RawRequest,
    ) -> Result<Self, Problem> {
        if raw.body.raw("background").is_some_and(|it| it != b"false") {
            let detail = "background responses would escape quotas and load balancing";
            return Err(Problem::bad_request("field_invalid", detail)
                .hint("use `stream`")
                .param("background"));
        }
        let ids = Self::new(processor, caller)?;
        // vLLM would use this as the response's id, which could collide with a response of another service.
        let mut edits = vec![("request_id", None)];
        if let Some(previous) = raw.get::<String>(PREVIOUS) {
            let (server, id) = ids.open(processor, &previous)?;
            edits.push((PREVIOUS, json_text(id)));
            raw.server = Some(server);
        }
        raw.body.edit(&edits);
        Ok(ids)
    }

    fn sealed(&self, server: &str, id: &str) -> String {
        let digest = blake3::keyed_hash(&self.0, format!("{server} {id}").as_bytes());
        format!("{id}_{:.16}", digest.to_hex().as_str())
    }

    pub(super) fn seal(&self, server: &str, response: &Object) -> Bytes {
        let sealed = |name| {
            Some((
                name,
                json_text(self.sealed(server, &response.get::<String>(name)?)),
            ))
        };
        response.edited(
            &["id", PREVIOUS]
                .into_iter()
                .filter_map(sealed)
                .collect::<Vec<_>>(),
        )
    }

    /// Verifies a signed response id, and returns the response's server and its id on that server.
    fn open<'a>(
        &self,
        processor: &Processor,
        sealed: &'a str,
    ) -> Result<(String, &'a str), Problem> {
        let (id, _) = sealed.rsplit_once('_').unwrap_or_default();
        // The id becomes part of a path.
        let is_plain = id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        // Digests are compared in constant time.
        let matches_id = |server: &String| {
            blake3::hash(self.sealed(server, id).as_bytes()) == blake3::hash(sealed.as_bytes())
        };
        let server = processor
            .require_servers()?
            .names()
            .into_iter()
            .find(matches_id);
        server
            .filter(|_| is_plain)
            .map(|server| (server, id))
            .ok_or_else(|| {
                Problem::not_found(
                    "response_not_found",
                    "no model server has this response for this caller",
                )
            })
    }
}
