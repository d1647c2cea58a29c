//! Server-side conversations: the history is stored in the cluster, and a request sends only the new message.
//!
//! The prompt is the history followed by the new text, so it starts with cached blocks and only the last message is computed. The
//! history is a `kept` entry in the service's domain. It survives the loss of the serving node and expires after a period without
//! messages. If it cannot be read, the request fails rather than start a new conversation. Two concurrent messages would not see
//! each other, so the one that finishes second is rejected.

use bytes::Bytes;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::EntryError;
use ultrakv_gateway_core::auth::Caller;

use crate::process::error::ProcessError;
use crate::process::request::{ProcessRequest, Prompt};
use crate::process::store::NewEntry;
use crate::process::stream::ProcessStream;
use crate::process::{Inner, Processor};

/// What keeps our entries apart from others of the same domain: it is not UTF-8, so no client's name begins with it.
const PREFIX: &[u8] = b"\xffultrakv:conversation:";

/// The longest conversation, in bytes, before its next answer: the largest entry holds it with the longest answer.
const SAID_BYTES_MAX: usize = 512 << 10;

/// One conversation, as far as it went when a request of it began.
#[derive(Debug)]
pub(super) struct Conversation {
    domain: Domain,
    key: Vec<u8>,
    /// The version that was read; none when it begins.
    version: Option<u64>,
    /// Everything said, the request's own text included.
    said: String,
}

impl Processor {
    /// As [`Processor::open`], after everything that was said in the request's session before.
    ///
    /// # Errors
    /// When it is not known what was said, or it is too long; everything else comes out of the stream.
    pub async fn converse(
        &self,
        caller: &Caller,
        mut request: ProcessRequest,
        deadline: Deadline,
    ) -> Result<ProcessStream, ProcessError> {
        let inner = &self.inner;
        let (Some(session), Prompt::Text(text)) = (&request.session_id, &request.prompt) else {
            return self.open(caller, request, deadline).await;
        };
        let salt = request.cache_salt.as_deref();
        let domain = inner.store.lasting_domain(&caller.service, salt)?;
        let conversation = Conversation::resume(inner, domain, session, text, deadline).await?;
        request.prompt = Prompt::Text(conversation.said.clone());
        let mut stream = self.open(caller, request, deadline).await?;
        stream.belongs_to(conversation);
        Ok(stream)
    }
}

impl Conversation {
    async fn resume(
        inner: &Inner,
        domain: Domain,
        session: &str,
        text: &str,
        deadline: Deadline,
    ) -> Result<Self, ProcessError> {
        let key = [PREFIX, session.as_bytes()].concat();
        let before = inner.store.kept(domain, key.clone(), deadline).await;
        let before = before.map_err(ProcessError::Entry)?;
        let (version, mut said) = match before {
            None => (None, String::new()),
            Some((said, version)) => (
                Some(version),
                // Nobody else writes under this name; if somebody did, it was no conversation.
                String::from_utf8_lossy(&said).into_owned(),
            ),
        };
        said.push_str(text);
        if said.len() > SAID_BYTES_MAX {
            return Err(ProcessError::ConversationTooLong {
                bytes_max: SAID_BYTES_MAX,
            });
        }
        Ok(Self {
            domain,
            key,
            version,
            said,
        })
    }

    /// Keeps what was said, the answer included.
    pub(super) async fn add(self, inner: &Inner, answer: &str) -> Result<(), ProcessError> {
        let entry = NewEntry {
            key: self.key,
            value: Bytes::from([&self.said, answer].concat()),
            ttl: inner.limits.session_ttl,
        };
        let deadline = inner.clock.deadline(super::compute::STORE_WITHIN);
        let store = &inner.store;
        let kept = store.keep(self.domain, entry, self.version, deadline).await;
        kept.map_err(|error| match error {
            EntryError::Conflict { .. } => ProcessError::ConversationMoved,
            error => ProcessError::Entry(error),
        })
    }
}
