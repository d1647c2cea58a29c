//! A binary protocol session: `HELLO`, then one request at a time.

use std::os::fd::AsFd as _;
use std::sync::Arc;

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_actors::Encoding;
use ultrakv_cache::Holder;
use ultrakv_cache::Now;
use ultrakv_cluster::prompt::RefusedEngine;
use ultrakv_gateway_core::auth::Verb;
use ultrakv_gateway_core::extract::parse_json;
use ultrakv_gateway_core::gate::Credential;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_core::server::{Client, Transport};
use ultrakv_gpu::Uuid;
use ultrakv_wire::client::GpuStep;
use ultrakv_wire::client::{Chain, GpuPages, Kind, VERSION, VERSION_MAX, parse_head, parse_region};

use super::gpu::{self, GpuRegion, Registration};
use super::handles::OwnHandles;
use super::namespace::Request;
use super::options::PARTS_MAX;
use super::region::Regions;
use super::socket::Socket;
use super::{FallbackReason, NodesResponse, Shared, report};

/// The body of `HELLO`. Unknown fields are ignored, so that a later client can offer more.
#[derive(Deserialize)]
struct Hello {
    version: u32,
    version_max: Option<u32>,
    token: Option<String>,
    service: Option<String>,
    fallback: Option<FallbackReason>,
    engine: Option<String>,
    #[serde(default)]
    free: bool,
}

pub(super) struct Session {
    pub(super) shared: Arc<Shared>,
    pub(super) socket: Socket,
    pub(super) regions: Regions,
    pub(super) handles: OwnHandles,
    /// The version of the protocol that `HELLO` agreed on.
    pub(super) version: u32,
    /// Set once an engine has marked blocks as held. The marks end with it.
    pub(super) holder: Option<Holder>,
    /// The name that the client gave, if it is an engine.
    engine: Option<String>,
    hello_at: Now,
    gpu_region: Option<Arc<GpuRegion>>,
    gpu_registration: Registration,
    client: Client,
    /// The client's credential; `None` until its `HELLO`.
    credential: Option<Credential>,
}

/// Serves a connection until it ends.
pub(super) async fn serve(shared: Arc<Shared>, transport: Transport, client: Client) {
    let limits = &shared.state.settings.limits;
    let local_socket = match &transport {
        Transport::Local(stream) if !shared.state.cluster.cache().usable_gpus().is_empty() => {
            stream.as_fd().try_clone_to_owned().ok().map(Arc::new)
        }
        _ => None,
    };
    let mut session = Session {
        socket: Socket::new(transport, limits.header_timeout),
        shared: Arc::clone(&shared),
        regions: Regions::default(),
        handles: OwnHandles::new(Arc::clone(&shared.handles)),
        version: VERSION,
        holder: None,
        engine: None,
        hello_at: Now::default(),
        gpu_region: None,
        gpu_registration: Registration::new(local_socket),
        client,
        credential: None,
    };
    while session.socket.has_more().await {
        let deadline = shared.state.clock.deadline(limits.request_timeout);
        let mut in_progress = Some(session.client.begin(deadline));
        let head = session.read_head().await;
        // A report waits for erasures, which must not delay the node's stop.
        in_progress.take_if(|_| matches!(head, Ok((Kind::Report, _))));
        let (kind, outcome) = match head {
            Ok((kind, length)) => (kind, session.handle(kind, length).await),
            Err(problem) => (Kind::Error, Err(problem)),
        };
        let code = outcome.as_ref().map_or_else(Problem::code, |_| "ok");
        metrics::counter!("ultrakv_binary_requests_total", "operation" => kind.name(), "code" => code).increment(1);
        let (frame, is_last) = match outcome {
            Ok(body) => (kind.frame(&body), false),
            Err(problem) => {
                session.note_refusal(kind, &problem);
                (error_frame(&problem), session.is_ended_by(kind, &problem))
            }
        };
        session.socket.queue(frame.into());
        if session.socket.flush(|| false).await.is_err() {
            return;
        }
        if is_last {
            return session.socket.close().await;
        }
    }
}

impl Session {
    async fn read_head(&mut self) -> Result<(Kind, usize), Problem> {
        let (kind, length) = parse_head(self.socket.read_array().await?).map_err(malformed)?;
        if (kind == Kind::Hello) == self.credential.is_some() {
            return Err(malformed("HELLO must be sent first, and only once"));
        }
        Ok((kind, length))
    }

    /// Reads and handles a request, and returns the body of its response.
    async fn handle(&mut self, kind: Kind, length: usize) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let (body, _heap) = self.socket.read_body(length, &shared.state.pools).await?;
        let Some(credential) = &self.credential else {
            return self.hello(&body).await;
        };
        let verb = match kind {
            Kind::Store | Kind::Expect => Verb::Write,
            _ => Verb::Read,
        };
        let caller = shared.gate.authorize(credential, verb, kind.name())?;
        if kind == Kind::Report {
            let handled = report::handle(&shared.state.cluster, &caller.service, &body);
            return Box::pin(handled).await;
        }
        if matches!(kind, Kind::Register | Kind::Unregister) {
            let response = match kind {
                Kind::Register if body.len() > size_of::<u32>() => self.register_gpu(&body).await?,
                _ => self.register(kind, &body).await.map(|()| Vec::new())?,
            };
            self.keep_open_if_needed();
            return Ok(response);
        }
        let admitted = shared
            .gate
            .charge(&shared.gate.account(caller.clone()))
            .await?;
        let (prefix, chain) = Chain::parse_version(self.version, kind, &body).map_err(malformed)?;
        let (mut request, unresolved) = Request::resolve(
            &shared,
            &caller,
            self.version,
            kind,
            prefix,
            chain,
            admitted,
        )?;
        if let Some(region) = &self.gpu_region {
            let cache = shared.state.cluster.cache();
            request.domain = cache.near_gpu(request.domain, region.uuid());
        }
        if request.prompt.late {
            request.domain = request.domain.for_late_save();
        }
        request
            .prompt
            .locate_began(self.hello_at, &shared.state.clock);
        request.transport = self.transport_name();
        let mut span = request.span(kind);
        let outcome = match kind {
            Kind::Load => self.load(&request).await,
            Kind::Store => self.store(&request).await,
            Kind::Expect => Box::pin(self.expect(&request, &caller.service)).await,
            _ => self.locate(request, &unresolved, span.as_mut()).await,
        };
        if let Some((span, problem)) = span.as_mut().zip(outcome.as_ref().err()) {
            span.fail(problem.code());
        }
        outcome
    }

    /// Handles `EXPECT`, which retains a chain, says how much of it an engine holds, or announces its next use.
    async fn expect(&mut self, request: &Request, service: &str) -> Result<Vec<u8>, Problem> {
        let state = &self.shared.state;
        if request.prompt.keep_ms.is_some() {
            return request
                .retain(&state.cluster, service, self.affinity())
                .await;
        }
        if let Some(options) = request.prompt.hold {
            return self.hold(request, options).await;
        }
        if request.next_use_ms.is_none() {
            return Err(malformed(
                "EXPECT needs the option next_use_ms, keep_ms or hold",
            ));
        }
        request.hint(state).await;
        Ok(Vec::new())
    }

    /// Exempts the connection from the idle timeout while memory or marks depend on it.
    pub(super) fn keep_open_if_needed(&self) {
        let has_memory = !self.regions.is_empty() || self.gpu_region.is_some();
        self.client.keep_open(has_memory || self.holder.is_some());
    }

    const fn transport_name(&self) -> &'static str {
        match self.gpu_region {
            Some(_) => "cuda_ipc",
            None if self.socket.is_local() => "unix",
            None => "tcp",
        }
    }

    /// Handles the long forms of `REGISTER`.
    async fn register_gpu(&mut self, body: &[u8]) -> Result<Vec<u8>, Problem> {
        let step = match GpuStep::parse(body).map_err(malformed)? {
            Some(step) => step,
            None => GpuStep::Pages(GpuPages::parse(body).map_err(malformed)?),
        };
        let cache = self.shared.state.cluster.cache();
        let registration = &mut self.gpu_registration;
        match step {
            GpuStep::Open { gpu } => {
                return Ok(to_json(&registration.prepare(cache, Uuid(gpu)).await?));
            }
            GpuStep::Map { gpu, bytes } => {
                registration.add(Uuid(gpu), self.socket.take_file(), bytes)?;
            }
            GpuStep::Leave { gpu, bytes } => registration.leave(cache, Uuid(gpu), bytes).await?,
            GpuStep::Pages(pages) => {
                if self.gpu_region.is_some() || self.regions.contains(pages.region) {
                    registration.abandon();
                    return Err(gpu::invalid(
                        "this connection has GPU pages, or the region number is in use",
                    ));
                }
                self.gpu_region = Some(Arc::new(registration.finish(cache, pages).await?));
            }
        }
        Ok(Vec::new())
    }

    /// Handles `REGISTER` of shared memory, and `UNREGISTER`.
    async fn register(&mut self, kind: Kind, body: &[u8]) -> Result<(), Problem> {
        let number = parse_region(body).map_err(malformed)?;
        let is_on_gpu = self.gpu_region(number).is_some();
        if kind == Kind::Unregister {
            self.regions.unregister(number);
            if let Some(region) = self.gpu_region.take_if(|_| is_on_gpu) {
                region.close().await?;
            }
            return Ok(());
        }
        let file = self.socket.take_file();
        if is_on_gpu {
            return Err(gpu::invalid("the region number is in use"));
        }
        self.regions.register(number, file, &self.shared.regions)
    }

    /// Returns the connection's registered GPU region, if it has this number.
    pub(super) fn gpu_region(&self, number: u32) -> Option<Arc<GpuRegion>> {
        let region = self.gpu_region.as_ref();
        region.filter(|region| region.number == number).cloned()
    }

    /// Checks where the request's blocks lie, and returns the GPU pages if they lie there.
    pub(super) fn check_items(&self, request: &Request) -> Result<Option<Arc<GpuRegion>>, Problem> {
        let first = request.items.first();
        if let Some(region) = first.and_then(|item| self.gpu_region(item.region)) {
            region.check(&request.items)?;
            return Ok(Some(region));
        }
        for item in &request.items {
            self.regions.segments(item, &request.segments)?;
        }
        Ok(None)
    }

    async fn hello(&mut self, body: &[u8]) -> Result<Vec<u8>, Problem> {
        let hello: Hello = parse_json(body)?;
        if !(VERSION..=VERSION_MAX).contains(&hello.version) {
            let detail = format!(
                "this node speaks versions {VERSION} to {VERSION_MAX}, not {}",
                hello.version
            );
            return Err(Problem::bad_request("version_unknown", detail));
        }
        self.engine = hello.engine;
        let credential = Credential {
            token: hello.token,
            service: hello.service,
            address: self.client.address,
        };
        self.shared.gate.await_key(&credential).await;
        let gate = &self.shared.gate;
        let caller = gate.authorize(&credential, Verb::Read, Kind::Hello.name())?;
        self.credential = Some(credential);
        self.version = hello
            .version_max
            .unwrap_or(0)
            .clamp(hello.version, VERSION_MAX);
        let state = &self.shared.state;
        self.hello_at = state.clock.now();
        if let Some(reason) = hello.fallback {
            state
                .fallbacks
                .record(reason, self.client.address, state.clock.now());
        }
        let domain = state
            .cluster
            .services()
            .numbers_domain(&caller.service, None)
            .ok();
        let mut free = None;
        if hello.free
            && let Some(domain) = &domain
        {
            let deadline = state.clock.deadline(state.settings.limits.request_timeout);
            let capacity = state.cluster.cache().capacity(domain, deadline).await?;
            free = Some((capacity.free_bytes, capacity.free_tokens));
        }
        let is_plain = |encoding| matches!(encoding, Encoding::Raw | Encoding::Late(None));
        Ok(to_json(&NodesResponse {
            codecs: domain.map(|domain| !is_plain(domain.encoding())),
            prompts: (self.version > VERSION).then_some(true),
            prompts_version: (self.version > VERSION).then_some(super::prompt::OPTIONS_VERSION),
            parts_max: (self.version > VERSION).then_some(PARTS_MAX),
            disk: state.cluster.cache().disk().map(|_| true),
            free,
            ..NodesResponse::of(state, self.version)
        }))
    }

    /// Has `doctor` name an engine whose credential is refused.
    fn note_refusal(&self, kind: Kind, problem: &Problem) {
        let status = problem.status();
        let is_refusal = match kind {
            Kind::Hello => status.is_client_error(),
            _ => [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status),
        };
        if is_refusal && let Some(name) = &self.engine {
            let prompts = self.shared.state.cluster.prompts();
            prompts.note_refusal(RefusedEngine {
                name: name.clone(),
                address: self.client.address,
                code: problem.code(),
            });
        }
    }

    /// Whether the connection ends with this error: it is not authenticated, or the next frame cannot be found.
    fn is_ended_by(&self, kind: Kind, problem: &Problem) -> bool {
        matches!(kind, Kind::Hello | Kind::Store | Kind::Error)
            || problem.status() == StatusCode::UNAUTHORIZED
            || problem.code() == "frame_invalid"
            || self.socket.is_broken()
    }
}

fn malformed(why: impl ToString) -> Problem {
    Problem::bad_request("frame_invalid", why.to_string())
}

fn error_frame(problem: &Problem) -> Vec<u8> {
    let mut body = json!(problem.body(None));
    if let Some(fields) = body.as_object_mut() {
        fields.insert(
            "retry_after".to_owned(),
            json!(problem.retry_after_seconds()),
        );
    }
    Kind::Error.frame(&to_json(&body))
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    // Only maps with keys that are not text can fail.
    serde_json::to_vec(value).unwrap_or_default()
}
