//! Server-side conversations: the history is stored in the cluster, and a request sends only the new message.
//!
//! The prompt is the history followed by the new text, so it starts with cached blocks and only the last message is computed. The
//! history is a `kept` entry in the service's domain, under the person too if the credential names one. It survives the loss of the
//! serving node and expires after a period without messages. If it cannot be read, the request fails rather than start a new
//! conversation. Two concurrent messages would not see each other, so the one that finishes second is rejected.

use bytes::Bytes;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::{Deadline, Stopwatch};
use ultrakv_base::to_millis;
use ultrakv_cluster::{EntryAck, EntryError, EntryOptions, OnlyIf};
use ultrakv_gateway_core::auth::Caller;

use crate::process::error::ProcessError;
use crate::process::request::{ProcessRequest, Prompt};
use crate::process::stream::ProcessStream;
use crate::process::{Inner, Processor};

/// The key prefix that separates conversations from other entries of the domain. It is not UTF-8, so no client's key begins with it.
const PREFIX: &[u8] = b"\xffultrakv:conversation:";

/// Returns the key of a conversation's entry. A session's name is UTF-8, so it cannot imitate the byte before a person's digest.
fn entry_key(person: Option<&str>, session: &str) -> Vec<u8> {
    let mut key = PREFIX.to_vec();
    if let Some(person) = person {
        key.push(0xff);
        key.extend(blake3::hash(person.as_bytes()).as_bytes());
    }
    key.extend(session.as_bytes());
    key
}

/// The maximum history in bytes before the next response, so that it fits in the largest entry together with the longest response.
const HISTORY_BYTES_MAX: usize = 512 << 10;

/// A conversation as it was when one of its requests began.
#[derive(Debug)]
pub(super) struct Conversation {
    domain: Domain,
    key: Vec<u8>,
    /// The version of the conversation's entry when it was read; `None` for a new conversation.
    version: Option<u64>,
    /// The whole history, including the request's own text.
    history: String,
    salt: Option<String>,
    began: Stopwatch,
}

impl Processor {
    /// Like [`Processor::open`], but prepends the history of the request's session to the prompt.
    ///
    /// # Errors
    /// If the history cannot be read or is too long. Other errors are returned by the stream.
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
        let domain = inner.cluster.services().domain(&caller.service, salt)?;
        let key = entry_key(caller.identity.person(), session);
        let conversation = Conversation::resume(inner, domain, salt, key, text, deadline).await?;
        request.prompt = Prompt::Text(conversation.history.clone());
        let mut stream = self.open(caller, request, deadline).await?;
        stream.set_conversation(conversation);
        Ok(stream)
    }
}

impl Conversation {
    async fn resume(
        inner: &Inner,
        domain: Domain,
        salt: Option<&str>,
        key: Vec<u8>,
        text: &str,
        deadline: Deadline,
    ) -> Result<Self, ProcessError> {
        let began = inner.clock.stopwatch();
        let before = inner.cluster.entries().get(&domain, &key, deadline).await;
        let before = before.map_err(ProcessError::Entry)?;
        let (version, mut history) = match before {
            None => (None, String::new()),
            Some(entry) => (
                Some(entry.version),
                // Nothing else writes under this key, so the value is expected to be UTF-8.
                String::from_utf8_lossy(&entry.value).into_owned(),
            ),
        };
        history.push_str(text);
        if history.len() > HISTORY_BYTES_MAX {
            return Err(ProcessError::ConversationTooLong {
                bytes_max: HISTORY_BYTES_MAX,
            });
        }
        Ok(Self {
            domain,
            key,
            version,
            history,
            salt: salt.map(str::to_owned),
            began,
        })
    }

    /// Stores the history with the response appended.
    pub(super) async fn add(self, inner: &Inner, response: &str) -> Result<(), ProcessError> {
        if inner.is_erased(&self.domain, self.salt.as_deref(), &self.began) {
            return Ok(());
        }
        let value = Bytes::from([&self.history, response].concat());
        let options = EntryOptions {
            only_if: self.version.map_or(OnlyIf::Absent, OnlyIf::Version),
            ..EntryOptions::kept(Some(to_millis(inner.limits.session_ttl)))
        };
        let deadline = inner.clock.deadline(super::compute::STORE_TIMEOUT);
        let entries = inner.cluster.entries().with_ack(EntryAck::DiskIfWorking);
        let kept = entries.put(&self.domain, &self.key, value, options, deadline);
        match kept.await {
            Ok(_version) => Ok(()),
            Err(EntryError::Conflict { .. }) => Err(ProcessError::ConversationMoved),
            Err(error) => Err(ProcessError::Entry(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users' conversations are stored under these keys.
    #[test]
    fn keys_keep_their_golden_bytes() {
        assert_eq!(entry_key(None, "s"), b"\xffultrakv:conversation:s");
        let digest = blake3::hash(b"user ana");
        let parts: [&[u8]; 3] = [b"\xffultrakv:conversation:\xff", digest.as_bytes(), b"s"];
        assert_eq!(entry_key(Some("user ana"), "s"), parts.concat());
    }
}
