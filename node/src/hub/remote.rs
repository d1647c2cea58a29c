//! HTTP client for a hub's file metadata and contents.
//!
//! It uses only `HEAD` and `GET` of `/ORG/NAME/resolve/REVISION/FILE`, so that minimal mirrors work.

use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use ultrakv_model::files;

use super::error::HubError;
use super::name::{ModelName, is_commit, is_plain};
use super::surroundings::Surroundings;
use crate::client;

/// Redirects that are followed for one file.
const REDIRECTS_MAX: usize = 10;
/// Where mirrors send whoever asks for what they do not have.
const FIRST_HUB: &str = "huggingface.co";

/// A model at its hub.
pub(super) struct Remote<'a> {
    name: &'a ModelName,
    at: &'a Surroundings,
    endpoint: Url,
    /// Asks what files are.
    asking: Client,
    /// Fetches them, from wherever the hub keeps them.
    fetching: Client,
}

/// What a hub says of a file.
pub(super) struct FileHead {
    /// The commit at which the asked revision stands.
    pub(super) commit: String,
    /// Names the bytes: equal ones have equal names. That of large files is their SHA-256.
    pub(super) etag: String,
    /// How many there are.
    pub(super) bytes: u64,
}

impl<'a> Remote<'a> {
    /// A client of the hub that the surroundings name.
    pub(super) fn new(name: &'a ModelName, at: &'a Surroundings) -> Result<Self, HubError> {
        let endpoint = Url::parse(&at.endpoint).ok();
        let endpoint = endpoint.filter(|url| matches!(url.scheme(), "http" | "https"));
        let builder = || {
            Client::builder()
                .http1_only()
                .user_agent(concat!("ultrakv/", env!("CARGO_PKG_VERSION")))
                .referer(false)
                .connect_timeout(at.answer_within)
        };
        let asking = builder().redirect(Policy::custom(within_the_hub));
        let asking = asking.timeout(at.answer_within).build();
        let fetching = builder().read_timeout(at.silence_max).build();
        Ok(Self {
            name,
            at,
            endpoint: endpoint.ok_or(HubError::Endpoint)?,
            asking: asking.map_err(HubError::Client)?,
            fetching: fetching.map_err(HubError::Client)?,
        })
    }

    /// The model's name, for people.
    pub(super) fn model(&self) -> String {
        self.name.to_string()
    }

    /// The hub, for people: its address may hold a password.
    pub(super) fn hub(&self) -> String {
        let host = self.endpoint.host_str().unwrap_or_default();
        match self.endpoint.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        }
    }

    /// What a file is at a revision.
    pub(super) async fn head(&self, revision: &str, file: &str) -> Result<FileHead, HubError> {
        let request = self.asking.head(self.url(revision, file));
        let answer = self.send(request).await?;
        let status = answer.status();
        if !status.is_success() && !status.is_redirection() {
            return Err(self.refusal(&answer, file));
        }
        let linked_size = word(&answer, "x-linked-size");
        // Of a redirect, the length is that of its own page.
        let own_size = word(&answer, "content-length").filter(|_| status.is_success());
        let bytes = linked_size.or(own_size).and_then(|size| size.parse().ok());
        let etag = word(&answer, "x-linked-etag").or_else(|| word(&answer, "etag"));
        let etag = etag.map(|etag| etag.trim_start_matches("W/").trim_matches('"'));
        let commit = word(&answer, "x-repo-commit").filter(|commit| is_commit(commit));
        match (commit, etag.filter(|etag| is_plain(etag)), bytes) {
            (Some(commit), Some(etag), Some(bytes)) => Ok(FileHead {
                commit: commit.to_owned(),
                etag: etag.to_owned(),
                bytes,
            }),
            _ => Err(self.odd(
                file,
                "the commit, the ETag or the size is missing".to_owned(),
            )),
        }
    }

    /// The bytes of a file, from some place on; from the beginning, where the answer is not `206`.
    pub(super) async fn get(
        &self,
        commit: &str,
        file: &str,
        from: u64,
    ) -> Result<Response, HubError> {
        let mut request = self.fetching.get(self.url(commit, file));
        if from > 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        let answer = self.send(request).await?;
        let begins = format!("bytes {from}-");
        let range = word(&answer, "content-range").unwrap_or_default();
        match answer.status() {
            StatusCode::PARTIAL_CONTENT if !range.starts_with(&begins) => Err(self.odd(
                file,
                format!("requested a range from byte {from}, received `{range}`"),
            )),
            status if status.is_success() => Ok(answer),
            _ => Err(self.refusal(&answer, file)),
        }
    }

    async fn send(&self, mut request: RequestBuilder) -> Result<Response, HubError> {
        if let Some(token) = &self.at.token {
            // Wherever else the hub sends us, the client leaves it out.
            request = request.bearer_auth(token);
        }
        // Sizes and ranges are those of the file itself.
        let sent = request.header("accept-encoding", "identity").send().await;
        sent.map_err(|error| self.unreachable(&error))
    }

    fn url(&self, revision: &str, file: &str) -> Url {
        let mut url = self.endpoint.clone();
        // Every address with a host has a path.
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty()
                .extend(self.name.id.split('/'))
                .extend(["resolve", revision, file]);
        }
        url
    }

    /// The hub is silent, or cannot be heard.
    pub(super) fn unreachable(&self, error: &reqwest::Error) -> HubError {
        HubError::Unreachable {
            hub: self.hub(),
            why: if error.is_timeout() {
                "timed out".to_owned()
            } else {
                client::innermost(error)
            },
        }
    }

    fn odd(&self, file: &str, why: String) -> HubError {
        HubError::Answer {
            hub: self.hub(),
            file: file.to_owned(),
            why,
        }
    }

    /// Why the hub did not do what it was asked.
    fn refusal(&self, answer: &Response, file: &str) -> HubError {
        let (hub, model, status) = (self.hub(), self.model(), answer.status());
        let why = match word(answer, "x-error-message") {
            Some(message) => format!("{status}: {}", client::one_line(message)),
            None => status.to_string(),
        };
        let missing = |is_certain| HubError::MissingFile {
            model: self.model(),
            file: file.to_owned(),
            is_certain,
        };
        match (word(answer, "x-error-code"), status) {
            (Some("EntryNotFound"), _) => missing(word(answer, "x-repo-commit").is_some()),
            (Some("RevisionNotFound"), _) => HubError::UnknownRevision { model },
            (Some("GatedRepo"), _) | (_, StatusCode::FORBIDDEN) => {
                HubError::Refused { hub, model, why }
            }
            // The token is no good, or not any more.
            (None, StatusCode::UNAUTHORIZED) if self.at.token.is_some() => {
                HubError::Refused { hub, model, why }
            }
            // Who may not know of a model is told to say who they are.
            (Some("RepoNotFound"), _) | (_, StatusCode::UNAUTHORIZED) => {
                HubError::UnknownModel { model, hub }
            }
            // A mirror may not say what is missing. Without this file there is no model.
            (_, StatusCode::NOT_FOUND) if file == files::CONFIG => {
                HubError::UnknownModel { model, hub }
            }
            (_, StatusCode::NOT_FOUND) => missing(false),
            (_, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) => {
                HubError::Unreachable { hub, why }
            }
            _ if status.is_server_error() => HubError::Unreachable { hub, why },
            _ => self.odd(file, why),
        }
    }
}

/// Follows redirects from hub to hub. One that leads to a store of bytes is an answer: it says what the file is, and the store does not.
fn within_the_hub(attempt: Attempt<'_>) -> Action {
    let door = |url: &Url| {
        (
            url.host_str().map(str::to_owned),
            url.port_or_known_default(),
        )
    };
    let next = attempt.url();
    let stays = attempt.previous().last().map(door) == Some(door(next));
    let is_hub = stays || next.host_str() == Some(FIRST_HUB);
    if attempt.previous().len() > REDIRECTS_MAX {
        attempt.error("too many redirects")
    } else if is_hub {
        attempt.follow()
    } else {
        attempt.stop()
    }
}

fn word<'r>(answer: &'r Response, header: &str) -> Option<&'r str> {
    answer.headers().get(header)?.to_str().ok()
}
