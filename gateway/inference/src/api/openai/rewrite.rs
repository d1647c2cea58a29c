//! The few changes to a relayed response. Identifying fields and usage details that a server leaves out are filled in, a stored
//! response's id is sealed, and a cached or shared response gets a new id and counts its whole prompt as cached.

use std::sync::OnceLock;

use bytes::Bytes;

use super::head::Head;
use super::parameters::Route;
use super::stored::Ids;
use crate::backend::{
    CacheUsage, Edit, Object, RawRequest, data_of, edit_data, event_end, json_text,
};
use crate::process::Processor;

pub(super) struct Rewriter {
    processor: Processor,
    /// The model of a completion; `None` for other APIs.
    model: Option<String>,
    /// Made only if a response needs its fields.
    head: OnceLock<Head>,
    route: Route,
    pub(super) wants_usage: bool,
    /// Set if the client wants its prompt kept.
    pub(super) cache_usage: Option<CacheUsage>,
    ids: Option<Ids>,
    server: Option<String>,
    /// Whether another request computed the response.
    is_shared: bool,
    /// Whether the server's chunks have no id, once one has come.
    lacks_id: Option<bool>,
}

impl Rewriter {
    pub(super) fn new(
        processor: &Processor,
        route: Route,
        raw: &RawRequest,
        ids: Option<Ids>,
    ) -> Self {
        Self {
            processor: processor.clone(),
            model: raw.api.has_choices().then(|| raw.model.clone()),
            head: OnceLock::new(),
            route,
            wants_usage: raw.wants_usage(),
            cache_usage: None,
            ids,
            server: None,
            is_shared: false,
            lacks_id: None,
        }
    }

    pub(super) fn begin(&mut self, is_shared: bool, server: Option<String>) {
        self.is_shared = is_shared;
        self.server = server;
    }

    /// Rewrites a response that is not streamed, or the beginning of a long one.
    pub(super) fn whole(&self, mut body: Bytes) -> Bytes {
        if let Some(usage) = &self.cache_usage {
            body = usage.add_to(&Object::parse_prefix(body));
        }
        match &self.model {
            Some(_) => match Object::parse(body.clone()) {
                Ok(response) => self.completed(&response, false),
                Err(_) => body,
            },
            None if self.ids.is_some() => self.sealed(&Object::parse_prefix(body)),
            None => body,
        }
    }

    /// Rewrites some events. Most pass without being read.
    pub(super) fn events(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        if let Some(usage) = &self.cache_usage
            && memchr::memmem::find(&bytes, b"input_tokens\"")
                .or(memchr::memmem::find(&bytes, b"prompt_tokens\""))
                .is_some()
        {
            bytes = edit_events(&bytes, |data| usage.add_to(data));
        }
        if self.model.is_some() && self.lacks_id.is_none() {
            self.lacks_id = data_of(&bytes).map(|it| {
                Object::parse_prefix(Bytes::copy_from_slice(it))
                    .raw("id")
                    .is_none()
            });
        }
        let has = |text: &str| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
        let is_due = match self.model {
            Some(_) => {
                self.is_shared
                    || self.lacks_id == Some(true)
                    || self.wants_usage && has("\"prompt_tokens\"")
            }
            None => self.ids.is_some() && has("\"response\""),
        };
        if !is_due {
            return bytes;
        }
        edit_events(&bytes, |data| {
            match (&self.model, data.nested("response")) {
                (Some(_), _) if data.raw("error").is_none() => self.completed(data, true),
                (None, Some(response)) => {
                    data.edited(&[("response", Some(self.sealed(&response)))])
                }
                _ => data.text().clone(),
            }
        })
    }

    fn sealed(&self, response: &Object) -> Bytes {
        match self.ids.as_ref().zip(self.server.as_ref()) {
            Some((ids, server)) => ids.seal(server, response),
            None => response.text().clone(),
        }
    }

    fn completed(&self, response: &Object, is_chunk: bool) -> Bytes {
        let head = || {
            self.head
                .get_or_init(|| Head::new(&self.processor, self.route))
        };
        let fields: [(_, _, &dyn Fn() -> _); 4] = [
            ("id", self.is_shared, &|| json_text(&head().id)),
            ("created", self.is_shared, &|| json_text(head().created)),
            ("object", false, &|| json_text(self.route.object(is_chunk))),
            ("model", false, &|| json_text(&self.model)),
        ];
        let due = fields
            .into_iter()
            .filter(|(name, is_new, _)| *is_new || response.raw(name).is_none());
        let mut edits: Vec<_> = due.map(|(name, _, value)| (name, value())).collect();
        if !is_chunk
            && response
                .fields()
                .all(|(name, _)| name != "system_fingerprint")
        {
            edits.push((
                "system_fingerprint",
                json_text(self.processor.fingerprint()),
            ));
        }
        if let Some(usage) = response
            .nested("usage")
            .or_else(|| (!is_chunk).then(Object::default))
        {
            edits.push(("usage", Some(self.completed_usage(&usage))));
        }
        response.edited(&edits)
    }

    fn completed_usage(&self, usage: &Object) -> Bytes {
        let [prompt, completion] =
            ["prompt_tokens", "completion_tokens"].map(|name| usage.get::<u64>(name).unwrap_or(0));
        let counts = [
            ("prompt_tokens", prompt),
            ("completion_tokens", completion),
            ("total_tokens", prompt.saturating_add(completion)),
        ];
        let missing = counts
            .into_iter()
            .filter(|(name, _)| usage.raw(name).is_none());
        let mut edits: Vec<Edit<'_>> = missing
            .map(|(name, count)| (name, json_text(count)))
            .collect();
        let details = usage.nested("prompt_tokens_details").unwrap_or_default();
        if self.is_shared || details.raw("cached_tokens").is_none() {
            let cached = json_text(if self.is_shared { prompt } else { 0 });
            edits.push((
                "prompt_tokens_details",
                Some(details.edited(&[("cached_tokens", cached)])),
            ));
        }
        usage.edited(&edits)
    }
}

/// Changes the data of each whole event.
fn edit_events(mut rest: &[u8], edit: impl Fn(&Object) -> Bytes) -> Vec<u8> {
    let mut rewritten = Vec::with_capacity(rest.len());
    while let Some(end) = event_end(rest, 0) {
        let event;
        (event, rest) = rest.split_at(end);
        rewritten.extend(edit_data(event, &edit));
    }
    rewritten.extend_from_slice(rest);
    rewritten
}
