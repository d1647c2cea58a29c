//! Has one server compute a prompt for another.
//!
//! vLLM's prefiller goes first. It stores the prompt in the cluster, or its response says where the decoder can read it, as with NIXL.
//! SGLang's two halves get the request at the same time, and meet in a *room* on the prefiller's bootstrap port.

use std::pin::pin;
use std::time::Duration;

use ultrakv_gateway_core::outbound::Call;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::attempt::{AttemptError, Job, Opened, Ticket};
use super::dispatch::{Dispatch, Pool, Stage};
use super::engine::Half;
use super::fleet::Server;
use super::object::{Object, json_text};
use super::progress::Progress;
use super::request::{Payload, RawRequest, TRANSFER, TRANSFER_ID};
use super::transfer::Transfer;
use super::{Form, Sink, UpstreamEvent, run};

/// The uncached prompt bytes above which a prefill server is used. The decode server computes less itself: about 256 tokens.
const PREFILL_BYTES_MIN: u64 = 1_024;
/// How long a prefiller's response is awaited once its decoder's has begun.
const PREFILL_END_TIMEOUT: Duration = Duration::from_millis(250);

/// Takes a prefill server's response. The quota is charged from its start, but its token is not the client's.
struct PrefillSink<'a>(Option<&'a mut dyn Sink>);

impl Sink for PrefillSink<'_> {
    fn report(&mut self, event: UpstreamEvent<'_>) {
        if let (Some(sink), UpstreamEvent::Sent) = (&mut self.0, &event) {
            sink.report(event);
        }
    }
}

impl PrefillSink<'_> {
    fn transfer(&mut self, payload: Option<Payload>) -> Transfer<'_> {
        Transfer {
            sink: self,
            form: Form::Whole,
            progress: Progress::new(Form::Whole, false, false),
            payload,
            is_kept: false,
            has_head: false,
            explanation: None,
        }
    }
}

/// The request for a prefiller that goes first.
pub(super) struct PrefillRequest {
    raw: RawRequest,
    transfer_id: String,
}

/// What a prefiller's response says.
pub(super) struct Prefilled {
    pub(super) cached_tokens: u32,
    /// The `kv_transfer_params` for the decoder.
    pub(super) params: Option<Object>,
}

impl Job<'_> {
    /// The request for a prefiller that goes first, if there is one and much of the prompt is uncached for the decoders.
    pub(super) fn prefill_request(&self, raw: &RawRequest) -> Option<PrefillRequest> {
        self.servers
            .fleet
            .servers
            .load()
            .iter()
            .find(|it| Pool::Prefill.has(it))?;
        let mut decoders = self.candidates();
        decoders.retain(|it| !it.is_prefill && !it.is_ejected());
        let decoders: Vec<_> = decoders.iter().map(|it| it.address).collect();
        let choice = self
            .servers
            .routing
            .with(|router, now_ms| router.choose(&self.prompt, &decoders, now_ms));
        choice.filter(|it| it.uncached > PREFILL_BYTES_MIN)?;
        let transfer_id = Uuid::new_v4().to_string();
        let raw = raw.for_prefill(&transfer_id)?;
        Some(PrefillRequest { raw, transfer_id })
    }

    /// Whether this server can serve the request only together with a prefiller.
    pub(super) fn needs_pair(&self, server: &Server) -> bool {
        self.api.generates()
            && server.engine().half == Some(Half::Decode)
            && self
                .servers
                .fleet
                .servers
                .load()
                .iter()
                .any(|it| it.is_prefill)
    }

    /// A prefiller's response is its first token, so routing treats it as a stream.
    fn for_prefill(&self) -> Self {
        Self {
            is_stream: true,
            stored_at: None,
            ..self.clone()
        }
    }
}

/// Has a prefiller compute the prompt before a decoder is chosen.
pub(super) async fn prefill(
    job: &Job<'_>,
    request: PrefillRequest,
    salt: Option<&str>,
    sink: &mut dyn Sink,
) -> Option<Prefilled> {
    let payload = request.raw.into_payload(salt, None);
    let job = job.for_prefill();
    let mut sink = PrefillSink(Some(sink));
    let mut transfer = sink.transfer(Some(payload));
    let completed = run(Dispatch::new(&job, Pool::Prefill), &mut transfer)
        .await
        .ok()?;
    let mut params = Object::parse_prefix(completed.last.into()).nested(TRANSFER);
    if let Some(params) = &mut params {
        params.edit(&[(TRANSFER_ID, json_text(request.transfer_id))]);
    }
    Some(Prefilled {
        cached_tokens: completed.output.reused_tokens,
        params,
    })
}

/// Sends a request to a decoder and a prefiller at once. If the prefiller fails, the decoder starts again with another.
pub(super) async fn send_paired(
    decoder: &Ticket<'_>,
    payload: &Payload,
) -> Result<Opened, AttemptError> {
    let job = decoder.job.for_prefill();
    let mut prefillers = Dispatch::new(&job, Pool::Paired);
    let mut next = prefillers.next_ticket(true).await;
    while let Some(prefiller) = next.take() {
        let call = with_room(payload, &prefiller.server);
        let sent_ms = job.now_ms();
        let replacement = async {
            while next.is_none() {
                job.until_silent(&prefiller.server, sent_ms).await;
                next = prefillers.next_ticket(false).await;
            }
        };
        let mut decode = Box::pin(decoder.send(&call));
        let outcome = tokio::select! {
            outcome = prefill_beside(&prefiller, &call, &mut decode, payload.is_single) => outcome,
            () = replacement => Err(AttemptError::Silent),
        };
        match outcome {
            Ok(Some(opened)) => return opened,
            Ok(None) => {
                prefillers.succeeded(&prefiller.server);
                drop(prefiller);
                return decode.await;
            }
            Err(error) => prefillers
                .failed(&prefiller, error, Stage::Opening)
                .map_err(AttemptError::Unpaired)?,
        }
        drop(decode);
        drop(prefiller);
        if next.is_none() {
            next = prefillers.next_ticket(true).await;
        }
    }
    Err(AttemptError::Unpaired(prefillers.failure()))
}

/// Runs the prefiller's request beside the decoder's, and returns the decoder's result if that comes first. A decoder's failure ends
/// the prefiller's request, which would wait for minutes.
async fn prefill_beside(
    prefiller: &Ticket<'_>,
    call: &Call,
    decode: impl Future<Output = Result<Opened, AttemptError>>,
    is_single: bool,
) -> Result<Option<Result<Opened, AttemptError>>, AttemptError> {
    let mut prefill = pin!(async {
        let opened = prefiller.send(call).await?;
        PrefillSink(None)
            .transfer(None)
            .run(prefiller, opened)
            .await
    });
    let opened = tokio::select! {
        biased;
        prefilled = &mut prefill => return prefilled.map(|_| None),
        opened = decode => opened,
    };
    if opened.is_ok() && is_single {
        drop(tokio::time::timeout(PREFILL_END_TIMEOUT, prefill).await);
    } else if opened.is_ok() {
        // The other prompts of a batch are still being computed.
        drop(prefill.await?);
    }
    Ok(Some(opened))
}

/// The call for both halves, with a new room. It replaces a client's own fields, which could send the decoder to any address.
fn with_room(payload: &Payload, prefiller: &Server) -> Call {
    // A room is a signed 64-bit number, and a batch takes those that follow it.
    let room = xxh3_64(Uuid::new_v4().as_bytes()) >> 2;
    let body = Object::parse_prefix(payload.body.clone()).edited(&[
        ("bootstrap_host", json_text(prefiller.target.host())),
        ("bootstrap_port", json_text(prefiller.bootstrap_port())),
        ("bootstrap_room", json_text(room)),
        ("disagg_prefill_dp_rank", json_text(prefiller.rank)),
    ]);
    payload.call.clone().body(body)
}
