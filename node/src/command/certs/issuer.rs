//! `ultrakv certs serve` and `request`: one pod of a Helm release has the CA's key, and issues the certificates of the others.
//!
//! A pod proves itself with the token that Kubernetes binds to it, and its id follows from its name or its machine. So a machine can get
//! only the certificates of the members that run on it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use ultrakv_actors::Clock;
use ultrakv_cluster::NodeId;
use ultrakv_cluster::transport::tls::{
    AUTHORITY_CERT, Authority, Credentials, Issued, NODE_CERT, NODE_DAYS_DEFAULT, NODE_KEY,
};
use ultrakv_config::TlsSettings;
use ultrakv_gateway::server::{BoundListener, ListenerPlan, ListeningSocket, OpenConnections, Tls};

use super::kubernetes::Kubernetes;
use super::{NodeCertOptions, failure, issue, make_node, random_node_id};
use crate::args::{CertsRequestArguments, CertsServeArguments, TrustArguments};
use crate::client::{NodeClient, NodeResponse, read_text};
use crate::exit::{Failure, Status};
use crate::output;

const PATH: &str = "/v1/certificate";
/// Twice the members of the largest cluster.
const CONNECTIONS_MAX: usize = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// As long as a CA, because the server never renews its own certificate.
const OWN_DAYS: u32 = 3650;
/// A deployment tool that replaces the config map empties it.
const PUBLISH_EVERY: Duration = Duration::from_secs(60);
/// How long a pod waits for the issuer. The kubelet then starts it again, with growing pauses.
const WAIT_MAX: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
struct Wanted {
    address: IpAddr,
}

/// The files of a node's folder.
#[derive(Deserialize, Serialize)]
struct Files {
    ca: String,
    cert: String,
    key: String,
}

struct Issuer {
    authority: Authority,
    authority_pem: String,
    kubernetes: Kubernetes,
    config_map: String,
    release: String,
    machine_prefix: String,
    hosts: Vec<String>,
}

/// Issues certificates until SIGTERM.
pub(super) async fn serve(arguments: &CertsServeArguments) -> Result<(), Failure> {
    let clock = Clock::machine();
    let loaded = Authority::load(&arguments.ca, clock.unix());
    let (authority, authority_pem) = loaded.map_err(|error| failure(&error))?;
    let issuer = Arc::new(Issuer {
        authority,
        authority_pem,
        kubernetes: Kubernetes::new(arguments),
        config_map: arguments.config_map.clone(),
        release: arguments.release.clone(),
        machine_prefix: arguments.machine_prefix.clone(),
        hosts: arguments.hosts.clone(),
    });
    let stop = signal(SignalKind::terminate());
    let mut stop = stop.map_err(|error| Failure::caused("waiting for signals", &error))?;
    issuer.publish(true).await?;
    let router = Router::new().route(PATH, post(respond));
    let listener = listen(arguments, &clock)?.open(router.with_state(Arc::clone(&issuer)), clock);
    output::message(&format!("issuing on {}", listener.address()));
    loop {
        tokio::select! {
            _ = stop.recv() => break,
            () = sleep(PUBLISH_EVERY) => {}
        }
        if let Err(failure) = issuer.publish(false).await {
            output::message(&failure.message.unwrap_or_default());
        }
    }
    listener.close(REQUEST_TIMEOUT).await;
    Ok(())
}

fn listen(arguments: &CertsServeArguments, clock: &Clock) -> Result<ListeningSocket, Failure> {
    let own = NodeCertOptions {
        ca: &arguments.ca,
        out: &arguments.out,
        id: random_node_id()?,
        hosts: std::slice::from_ref(&arguments.own_host),
        days: OWN_DAYS,
        force: true,
    };
    make_node(&own, clock.unix())?;
    let files = TlsSettings {
        cert: arguments.out.join(NODE_CERT),
        key: arguments.out.join(NODE_KEY),
        client_ca: None,
    };
    let tls = Tls::read("--out", &files);
    let plan = ListenerPlan {
        name: "issuer",
        bind: SocketAddr::new(arguments.address, arguments.port),
        tls: Some(tls.map_err(|error| Failure::caused("setting up TLS", &error))?),
        connections_max: CONNECTIONS_MAX,
        header_timeout: REQUEST_TIMEOUT,
        request_timeout: REQUEST_TIMEOUT,
        connections: OpenConnections::default(),
    };
    let listening = BoundListener::bind(plan).and_then(BoundListener::listen);
    listening.map_err(|error| Failure::caused("listening", &error))
}

async fn respond(
    State(issuer): State<Arc<Issuer>>,
    headers: HeaderMap,
    Json(wanted): Json<Wanted>,
) -> Result<Json<Files>, (StatusCode, Json<Value>)> {
    let credential = headers.get(header::AUTHORIZATION);
    let token = credential.and_then(|it| it.to_str().ok()?.strip_prefix("Bearer "));
    let files = match token {
        Some(token) => issuer.files_for(token, wanted.address).await,
        None => Ok(None),
    };
    let problem =
        |status, code, detail: &str| (status, Json(json!({"code": code, "detail": detail})));
    match files {
        Ok(Some(files)) => Ok(Json(files)),
        Ok(None) => {
            let detail = "the token belongs to no member's pod of this release";
            Err(problem(StatusCode::FORBIDDEN, "pod_unknown", detail))
        }
        Err(failure) => {
            let detail = failure.message.unwrap_or_default();
            output::message(&detail);
            let status = StatusCode::SERVICE_UNAVAILABLE;
            Err(problem(status, "kubernetes_failed", &detail))
        }
    }
}

impl Issuer {
    /// Puts `ca.pem` into the config map, where pods and clients find it. Only a starting issuer replaces another.
    async fn publish(&self, is_starting: bool) -> Result<(), Failure> {
        let mut map = self.kubernetes.config_map(&self.config_map).await?;
        let published = map.get("data").and_then(|it| it.get(AUTHORITY_CERT));
        if let Some(published) = published.and_then(Value::as_str) {
            if !is_starting || published == self.authority_pem {
                return Ok(());
            }
            if !self.authority.is_among(published) {
                let name = &self.config_map;
                let message = format!("the members trust the CAs in {name}, and this is another");
                let failure = Failure::new(Status::Usage, message).code("ca_untrusted");
                return Err(
                    failure.hint("restore the secret; docs/kubernetes.md says how to replace a CA")
                );
            }
        }
        if let Some(fields) = map.as_object_mut() {
            let data = json!({AUTHORITY_CERT: self.authority_pem});
            fields.insert("data".to_owned(), data);
        }
        let name = &self.config_map;
        self.kubernetes.replace_config_map(name, &map).await
    }

    /// Returns `None` if the token is not that of a member's pod.
    async fn files_for(&self, token: &str, address: IpAddr) -> Result<Option<Files>, Failure> {
        let pod = self.kubernetes.pod_of(token).await?;
        let Some(member) = pod.and_then(|pod| self.member_name(&pod)) else {
            return Ok(None);
        };
        let mut hosts = self.hosts.clone();
        hosts.push(address.to_string());
        let id = id_of(&member);
        let now = Clock::machine().unix();
        let issued = issue(&self.authority, id, &hosts, NODE_DAYS_DEFAULT, now)?;
        output::message(&format!("issued {id} to {member} at {address}"));
        Ok(Some(Files {
            ca: self.authority_pem.clone(),
            cert: issued.cert_pem,
            key: issued.key_pem,
        }))
    }

    /// The next pod of a stateful set, or of a machine, is the same member.
    fn member_name(&self, pod: &Value) -> Option<String> {
        let text = |path: &str| pod.pointer(path)?.as_str();
        let label = |name| text(&format!("/metadata/labels/app.kubernetes.io~1{name}"));
        if label("name")? != "ultrakv" || label("instance")? != self.release {
            return None;
        }
        match label("component")? {
            "full" => Some(text("/metadata/name")?.to_owned()),
            "blocks" => Some([&self.machine_prefix, text("/spec/nodeName")?].concat()),
            _ => None,
        }
    }
}

/// The first half of the name's SHA-256. Data folders have these ids, so the rule cannot change.
fn id_of(member: &str) -> NodeId {
    let digest = digest(&SHA256, member.as_bytes());
    let half = digest.as_ref().first_chunk().copied().unwrap_or_default();
    NodeId::from_u128(u128::from_be_bytes(half))
}

/// Writes this pod's folder of certificates. It waits while the issuer or Kubernetes is unavailable.
pub(super) async fn request(arguments: &CertsRequestArguments) -> Result<(), Failure> {
    let token = read_text(&arguments.token_file)?.trim().to_owned();
    let trust = TrustArguments {
        authorities: Some(arguments.ca.clone()),
        identity: None,
    };
    let client = NodeClient::new(
        &arguments.url,
        "--url",
        Some(token),
        REQUEST_TIMEOUT,
        &trust,
    )?;
    let wanted = json!({"address": arguments.address});
    let give_up = Instant::now() + WAIT_MAX;
    let files: Files = loop {
        let response = client.post(PATH, &wanted).await;
        let failure = match response.and_then(NodeResponse::into_result) {
            Ok(files) => break files,
            Err(failure) => failure,
        };
        if failure.status == Status::Unauthorized || Instant::now() > give_up {
            return Err(failure.hint("read the log of the release's issuer"));
        }
        sleep(RETRY_PAUSE).await;
    };
    let issued = Issued {
        cert_pem: files.cert,
        key_pem: files.key,
    };
    Credentials::write(&arguments.out, &files.ca, &issued, true).map_err(|error| failure(&error))
}
