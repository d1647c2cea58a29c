//! HTTP client for a hub's file metadata and contents.
//!
//! It uses only `HEAD` and `GET` of `/ORG/NAME/resolve/REVISION/FILE`, so that minimal mirrors work.

use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use ultrakv_model::files;

use super::environment::HubEnvironment;
use super::error::HubError;
use super::name::{ModelName, is_commit, is_plain};
use crate::client;

/// Redirects that are followed for one file.
const REDIRECTS_MAX: usize = 10;
/// The hub to which mirrors redirect requests for files that they lack.
const MAIN_HUB: &str = "huggingface.co";

/// A hub client for one model.
pub(super) struct Remote<'a> {
    name: &'a ModelName,
    environment: &'a HubEnvironment,
    endpoint: Url,
    /// The client for metadata requests.
    head_client: Client,
    /// The client for downloads, which follows redirects to any host.
    download_client: Client,
}

/// A file's metadata from the hub.
pub(super) struct FileHead {
    /// The commit that the requested revision resolves to.
    pub(super) commit: String,
    /// Identifies the file's content: equal bytes have equal `ETag`s. For large files it is their SHA-256.
    pub(super) etag: String,
    /// The file's size.
    pub(super) bytes: u64,
}

impl<'a> Remote<'a> {
    /// Creates a client for the hub that the environment names.
    pub(super) fn new(
        name: &'a ModelName,
        environment: &'a HubEnvironment,
    ) -> Result<Self, HubError> {
        let endpoint = Url::parse(&environment.endpoint).ok();
        let endpoint = endpoint.filter(|url| matches!(url.scheme(), "http" | "https"));
        let builder = || {
            Client::builder()
                .http1_only()
                .user_agent(concat!("ultrakv/", env!("CARGO_PKG_VERSION")))
                .referer(false)
                .connect_timeout(environment.head_timeout)
        };
        let head_client = builder().redirect(Policy::custom(within_the_hub));
        let head_client = head_client.timeout(environment.head_timeout).build();
        let download_client = builder().read_timeout(environment.read_timeout).build();
        Ok(Self {
            name,
            environment,
            endpoint: endpoint.ok_or(HubError::Endpoint)?,
            head_client: head_client.map_err(HubError::Client)?,
            download_client: download_client.map_err(HubError::Client)?,
        })
    }

    /// The model's name, for messages.
    pub(super) fn model(&self) -> String {
        self.name.to_string()
    }

    /// The hub's host and port, for messages: its full URL may contain a password.
    pub(super) fn hub(&self) -> String {
        let host = self.endpoint.host_str().unwrap_or_default();
        match self.endpoint.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        }
    }

    /// Returns a file's metadata at a revision.
    pub(super) async fn head(&self, revision: &str, file: &str) -> Result<FileHead, HubError> {
        let request = self.head_client.head(self.url(revision, file));
        let response = self.send(request).await?;
        let status = response.status();
        if !status.is_success() && !status.is_redirection() {
            return Err(self.refusal(&response, file));
        }
        let linked_size = header_value(&response, "x-linked-size");
        // The `content-length` of a redirect is that of its own body.
        let own_size = header_value(&response, "content-length").filter(|_| status.is_success());
        let bytes = linked_size.or(own_size).and_then(|size| size.parse().ok());
        let etag =
            header_value(&response, "x-linked-etag").or_else(|| header_value(&response, "etag"));
        let etag = etag.map(|etag| etag.trim_start_matches("W/").trim_matches('"'));
        let commit = header_value(&response, "x-repo-commit").filter(|commit| is_commit(commit));
        match (commit, etag.filter(|etag| is_plain(etag)), bytes) {
            (Some(commit), Some(etag), Some(bytes)) => Ok(FileHead {
                commit: commit.to_owned(),
                etag: etag.to_owned(),
                bytes,
            }),
            _ => Err(self.invalid_response(
                file,
                "the commit, the ETag or the size is missing".to_owned(),
            )),
        }
    }

    /// Requests a file from byte offset `from`. Unless the status is `206`, the body starts at offset 0.
    pub(super) async fn get(
        &self,
        commit: &str,
        file: &str,
        from: u64,
    ) -> Result<Response, HubError> {
        let mut request = self.download_client.get(self.url(commit, file));
        if from > 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        let response = self.send(request).await?;
        let begins = format!("bytes {from}-");
        let range = header_value(&response, "content-range").unwrap_or_default();
        match response.status() {
            StatusCode::PARTIAL_CONTENT if !range.starts_with(&begins) => Err(self
                .invalid_response(
                    file,
                    format!("requested a range from byte {from}, received `{range}`"),
                )),
            status if status.is_success() => Ok(response),
            _ => Err(self.refusal(&response, file)),
        }
    }

    async fn send(&self, mut request: RequestBuilder) -> Result<Response, HubError> {
        if let Some(token) = &self.environment.token {
            // The client drops the token on redirects to other hosts.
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

    /// Converts a timeout or a connection error into a hub error.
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

    fn invalid_response(&self, file: &str, why: String) -> HubError {
        HubError::InvalidResponse {
            hub: self.hub(),
            file: file.to_owned(),
            why,
        }
    }

    /// Converts the hub's error response into a hub error.
    fn refusal(&self, response: &Response, file: &str) -> HubError {
        let hub = self.hub();
        let model = self.model();
        let status = response.status();
        let why = match header_value(response, "x-error-message") {
            Some(message) => format!("{status}: {}", client::one_line(message)),
            None => status.to_string(),
        };
        let missing = |is_certain| HubError::MissingFile {
            model: self.model(),
            file: file.to_owned(),
            is_certain,
        };
        match (header_value(response, "x-error-code"), status) {
            (Some("EntryNotFound"), _) => {
                missing(header_value(response, "x-repo-commit").is_some())
            }
            (Some("RevisionNotFound"), _) => HubError::UnknownRevision { model },
            (Some("GatedRepo"), _) | (_, StatusCode::FORBIDDEN) => {
                HubError::Refused { hub, model, why }
            }
            // The token is invalid or has expired.
            (None, StatusCode::UNAUTHORIZED) if self.environment.token.is_some() => {
                HubError::Refused { hub, model, why }
            }
            // The hub returns 401 for a model that is not visible to the caller.
            (Some("RepoNotFound"), _) | (_, StatusCode::UNAUTHORIZED) => {
                HubError::UnknownModel { model, hub }
            }
            // A mirror may not report what is missing. Without this file there is no model.
            (_, StatusCode::NOT_FOUND) if file == files::CONFIG => {
                HubError::UnknownModel { model, hub }
            }
            (_, StatusCode::NOT_FOUND) => missing(false),
            (_, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) => {
                HubError::Unreachable { hub, why }
            }
            _ if status.is_server_error() => HubError::Unreachable { hub, why },
            _ => self.invalid_response(file, why),
        }
    }
}

/// Follows redirects between hubs. A redirect to a file store is returned as the response, because it has the file's metadata and
/// the store's response does not.
fn within_the_hub(attempt: Attempt<'_>) -> Action {
    let authority = |url: &Url| {
        (
            url.host_str().map(str::to_owned),
            url.port_or_known_default(),
        )
    };
    let next = attempt.url();
    let stays = attempt.previous().last().map(authority) == Some(authority(next));
    let is_hub = stays || next.host_str() == Some(MAIN_HUB);
    if attempt.previous().len() > REDIRECTS_MAX {
        attempt.error("too many redirects")
    } else if is_hub {
        attempt.follow()
    } else {
        attempt.stop()
    }
}

fn header_value<'r>(response: &'r Response, header: &str) -> Option<&'r str> {
    response.headers().get(header)?.to_str().ok()
}
