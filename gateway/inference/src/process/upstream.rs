//! Computes one flight on external model servers: rechecks the response cache, acquires a slot, calls the servers, and caches the
//! response.
//!
//! As in [`super::compute`], the task is shared by all waiting requests and ends when none is left. The servers manage their own
//! K/V blocks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ultrakv_cache::opaque_key;

use crate::admission::{Spent, Work};
use crate::backend::{Completed, Failure, Servers, UpstreamEvent, UpstreamRequest};
use crate::process::compute::RequestContext;
use crate::process::error::ProcessError;
use crate::process::flight::Lead;
use crate::process::generate::elapsed_us;
use crate::process::request::Prompt;
use crate::process::{Extension, Relayed};

/// What a service's salt is derived from, besides its domain. Not UTF-8, so that no client's name of a block is the same.
const SALT: &[u8] = b"\xffultrakv:salt for servers";

/// The tokens that model servers have computed for a request so far. They are charged however the request ends, so that a client
/// cannot avoid its quota by disconnecting early.
struct QuotaCharge<'a> {
    journey: &'a RequestContext,
    tokens: u64,
}

impl Drop for QuotaCharge<'_> {
    fn drop(&mut self) {
        self.journey.pay(self.tokens);
    }
}

impl RequestContext {
    /// Has the model's servers answer. Whatever happens, `lead` is settled when this returns or is dropped.
    pub(super) async fn ask(self, servers: Arc<Servers>, lead: Lead) {
        let abandoned = lead.abandoned();
        let answered = tokio::select! {
            biased;
            () = abandoned.cancelled() => return self.inner.recorder.cancelled(),
            answered = self.answered(&servers, &lead) => answered,
        };
        match answered {
            Ok(Some((
                Completed {
                    answer,
                    is_cacheable,
                },
                first_token_us,
            ))) => self.land(answer, is_cacheable, first_token_us, &lead).await,
            Ok(None) => {}
            Err(error) => lead.finish(Err(error)),
        }
    }

    /// The answer, and when its first text was there. `None`: an equal request's answer was found after all.
    async fn answered(
        &self,
        servers: &Servers,
        lead: &Lead,
    ) -> Result<Option<(Completed, u64)>, ProcessError> {
        if let Some(found) = self.found_meanwhile().await {
            lead.finish(Ok(found));
            return Ok(None);
        }
        let admission = &self.inner.admission;
        let seat = admission.seat(&self.service)?;
        let claim = self.slot_request(self.likely_work());
        let permit = admission.admit(seat, claim).await?;
        let asked_us = elapsed_us(&self.stopwatch);
        let started = &self.inner.recorder.generations_started;
        started.fetch_add(1, Ordering::Relaxed);
        let salt = opaque_key(&self.domain.effective, SALT);
        let salt = blake3::Hash::from_bytes(*salt.as_bytes()).to_hex();
        let relayed = match &self.extension {
            Extension::Relay(request) => Some(request),
            _ => None,
        };
        let asked = UpstreamRequest {
            relayed,
            prompt: &self.request.prompt,
            sampling: &self.request.sampling,
            salt: &salt,
        };
        let mut first_token_us = None;
        let mut charge = QuotaCharge {
            journey: self,
            tokens: 0,
        };
        let answer = servers.answer(asked, |heard| match heard {
            UpstreamEvent::Chunk(chunk, text) => {
                first_token_us.get_or_insert_with(|| elapsed_us(&self.stopwatch));
                charge.tokens += 1;
                match relayed {
                    Some(_) => lead.push(&Relayed::Chunk(chunk).line()),
                    None => lead.push(text),
                }
            }
            // What was said is owed, whoever goes on with it.
            _ if first_token_us.is_some() => {}
            UpstreamEvent::Sent(placement) => {
                lead.set_placement(placement);
                charge.tokens = claim.work.prompt_tokens;
            }
            UpstreamEvent::Unanswered => charge.tokens = 0,
        });
        let completed = match answer.await {
            Ok(completed) => completed,
            Err(failure) => {
                // Before the client can learn of the failure.
                drop(permit);
                return Err(error_of(failure, relayed.map(|_| lead)));
            }
        };
        let answer = &completed.answer;
        let computed = answer.prompt_tokens.saturating_sub(answer.reused_tokens);
        // A server that tells none leaves the estimate standing.
        if answer.prompt_tokens > 0 {
            charge.tokens = u64::from(computed) + u64::from(answer.completion_tokens);
        }
        let answered_us = elapsed_us(&self.stopwatch);
        // Without a stream, all the time is counted as decoding.
        let decoding_us = first_token_us.unwrap_or(asked_us);
        permit.done(&Spent {
            prompt_tokens: claim.work.prompt_tokens,
            prefill: Duration::from_micros(decoding_us.saturating_sub(asked_us)),
            answer_tokens: answer.completion_tokens.into(),
            decode: Duration::from_micros(answered_us.saturating_sub(decoding_us)),
            is_whole: true,
        });
        Ok(Some((completed, first_token_us.unwrap_or(answered_us))))
    }

    /// Only the servers know their tokens, and what they have cached: four bytes are taken for one.
    fn likely_work(&self) -> Work {
        let prompt = match &self.request.prompt {
            Prompt::Text(text) | Prompt::Rendered(text) => text.len() / 4,
            Prompt::Tokens(tokens) => tokens.len(),
            Prompt::Chat(messages) => {
                let said = messages.iter().map(|message| message.content.len());
                said.sum::<usize>() / 4
            }
        };
        Work {
            prompt_tokens: u64::try_from(prompt).unwrap_or(u64::MAX),
            answer_tokens: self.answer_tokens_max(),
        }
    }
}

/// The error that ends a flight. The readers of a `relay` get the server's own response first.
fn error_of(failure: Failure, relay: Option<&Lead>) -> ProcessError {
    match failure {
        Failure::Error(error) => error,
        Failure::Rejected(rejection) => {
            let reason = rejection.message();
            if let Some(lead) = relay {
                lead.push(&Relayed::<()>::Rejection(rejection).line());
            }
            ProcessError::Refused { reason }
        }
    }
}
