//! HTTP client for commands that call a running node. It maps every failure to an exit status.

use std::path::Path;
use std::time::Duration;

use reqwest::header::HeaderMap;
use reqwest::{
    Body, Certificate, Client, Identity, Method, RequestBuilder, Response, StatusCode, Url,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ultrakv_config::text;
use ultrakv_gateway::limits::BACKUP_TIME_MAX;

use crate::args::TrustArguments;
use crate::exit::{Failure, Status};

/// The maximum size of a response; no expected response is this long.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A client of one node.
pub(crate) struct NodeClient {
    http: Client,
    base: String,
    /// The flag with which the operator selects another listener, for error hints.
    flag: &'static str,
    token: Option<String>,
    timeout: Duration,
}

/// A response with a JSON body.
pub(crate) struct NodeResponse {
    url: String,
    /// The response's status.
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// The response's body.
    pub(crate) body: Value,
}

/// Refuses a node's address with a password, which no listener takes and every error would repeat.
pub(crate) fn refuse_password(address: &str) -> Result<(), Failure> {
    let address = ultrakv_config::ShownUrl(address);
    if !address.has_password() {
        return Ok(());
    }
    let failure = Failure::new(Status::Usage, format!("{address}: contains a password"));
    let failure = failure.code("url_has_password");
    Err(failure.hint("pass a token with --token-file FILE"))
}

impl NodeClient {
    /// Creates a client for the listener at `base`, an address and port or a URL, which the operator sets with `flag`.
    pub(crate) fn new(
        base: &str,
        flag: &'static str,
        token: Option<String>,
        timeout: Duration,
        trust: &TrustArguments,
    ) -> Result<Self, Failure> {
        refuse_password(base)?;
        let mut base = base.trim_end_matches('/').to_owned();
        if !base.contains("://") {
            base.insert_str(0, "http://");
        }
        let http = if base.starts_with("https://") {
            https_client(trust)?
        } else if base.starts_with("http://") {
            plain_client()?
        } else {
            let message = format!("{base}: is not an http:// or https:// address");
            return Err(Failure::new(Status::Usage, message)
                .hint(format!("use a URL such as `{flag} http://127.0.0.1:7800`")));
        };
        Ok(Self {
            http,
            base,
            flag,
            token,
            timeout,
        })
    }

    /// Sends a GET request. Any JSON response is `Ok`, whatever its status, except 401 and 403.
    pub(crate) async fn get(&self, path: &str) -> Result<NodeResponse, Failure> {
        self.request_json(Method::GET, path, None).await
    }

    /// Sends a POST request; the result is as for [`Self::get`].
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<NodeResponse, Failure> {
        self.request_json(Method::POST, path, Some(body)).await
    }

    /// Sends a PUT request; the result is as for [`Self::get`].
    pub(crate) async fn put(&self, path: &str, body: &Value) -> Result<NodeResponse, Failure> {
        self.request_json(Method::PUT, path, Some(body)).await
    }

    /// Sends a DELETE request; the result is as for [`Self::get`].
    pub(crate) async fn delete(&self, path: &str) -> Result<NodeResponse, Failure> {
        self.request_json(Method::DELETE, path, None).await
    }

    async fn request_json(
        &self,
        method: Method,
        path: &str,
        sent: Option<&Value>,
    ) -> Result<NodeResponse, Failure> {
        let url = format!("{}{path}", self.base);
        let mut request = self.http.request(method, &url).timeout(self.timeout);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if let Some(sent) = sent {
            request = request
                .header("content-type", "application/json")
                .body(sent.to_string());
        }
        let response = self.send(request, &url).await?;
        self.read_response(response, url).await
    }

    /// Sends a PUT request with raw bytes and these headers; the result is as for [`Self::get`].
    pub(crate) async fn put_bytes(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<NodeResponse, Failure> {
        let url = format!("{}{path}", self.base);
        let mut request = self.http.put(&url).timeout(self.timeout).body(body);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.send(request, &url).await?;
        self.read_response(response, url).await
    }

    /// Requests an archive, and returns the response whose body it is.
    pub(crate) async fn download(
        &self,
        path: &str,
        service: Option<&str>,
    ) -> Result<Response, Failure> {
        let (request, url) = self.transfer(path, service)?;
        let response = self.send(request, &url).await?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.read_response(response, url).await?.refusal())
        }
    }

    /// Uploads an archive of `bytes` bytes; the result is as for [`Self::get`].
    pub(crate) async fn upload(
        &self,
        path: &str,
        service: Option<&str>,
        bytes: u64,
        body: Body,
    ) -> Result<NodeResponse, Failure> {
        let (request, url) = self.transfer(path, service)?;
        let request = request
            .header("content-type", "application/octet-stream")
            .header("content-length", bytes)
            .body(body);
        let response = self.send(request, &url).await?;
        self.read_response(response, url).await
    }

    /// Builds a request with the timeout of a backup, and returns it with its URL.
    fn transfer(
        &self,
        path: &str,
        service: Option<&str>,
    ) -> Result<(RequestBuilder, String), Failure> {
        let text = format!("{}{path}", self.base);
        let mut url = Url::parse(&text)
            .map_err(|_| Failure::new(Status::Usage, format!("{text}: is not an address")))?;
        if let Some(service) = service {
            url.query_pairs_mut().append_pair("service", service);
        }
        let mut request = self.http.post(url).timeout(BACKUP_TIME_MAX);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        Ok((request, text))
    }

    async fn read_response(
        &self,
        response: Response,
        url: String,
    ) -> Result<NodeResponse, Failure> {
        let status = response.status();
        let headers = response.headers().clone();
        let text = self.body(response, &url).await?;
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(Failure::new(
                Status::Unauthorized,
                format!("{url}: {}", problem(status, &text)),
            )
            .hint("pass a valid token with --token-file FILE"));
        }
        let parsed = serde_json::from_str(&text).map_err(|_| {
            let message = format!("{url}: {}", problem(status, &text));
            Failure::new(Status::Failed, message)
                .hint("check that this is the address of an UltraKV node")
        })?;
        Ok(NodeResponse {
            url,
            status,
            headers,
            body: parsed,
        })
    }

    async fn send(&self, request: RequestBuilder, url: &str) -> Result<Response, Failure> {
        let sent = request.send().await;
        sent.map_err(|error| self.unreachable(url, &error))
    }

    async fn body(&self, mut response: Response, url: &str) -> Result<String, Failure> {
        let mut bytes = Vec::new();
        loop {
            match response.chunk().await {
                Ok(Some(chunk)) if bytes.len() + chunk.len() > RESPONSE_BYTES_MAX => {
                    let message =
                        format!("{url}: the response is larger than {RESPONSE_BYTES_MAX} bytes");
                    return Err(Failure::new(Status::Failed, message));
                }
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk),
                Ok(None) => return Ok(String::from_utf8_lossy_owned(bytes)),
                Err(error) => return Err(self.unreachable(url, &error)),
            }
        }
    }

    fn unreachable(&self, url: &str, error: &reqwest::Error) -> Failure {
        if error.is_timeout() {
            let limit = humantime::format_duration(self.timeout);
            return Failure::new(
                Status::Unreachable,
                format!("{url}: no response within {limit}"),
            )
            .hint("raise --timeout");
        }
        let flag = self.flag;
        if error.is_builder() {
            return Failure::new(Status::Usage, format!("{url}: is not an address"))
                .hint(format!("use a URL such as `{flag} http://127.0.0.1:7800`"));
        }
        let reason = innermost(error);
        Failure::new(Status::Unreachable, format!("{url}: {reason}")).hint(format!(
            "start a node with `ultrakv start`, or pass another address with {flag}"
        ))
    }
}

impl NodeResponse {
    /// Deserializes a successful response, or converts an unsuccessful one into a failure.
    pub(crate) fn into_result<T: DeserializeOwned>(self) -> Result<T, Failure> {
        if !self.status.is_success() {
            return Err(self.refusal());
        }
        let Self { url, body, .. } = self;
        serde_json::from_value(body).map_err(|error| {
            let message = format!("{url}: unexpected response: {error}");
            Failure::new(Status::Failed, message)
                .hint("check that the node runs the same version as this program")
        })
    }

    /// Converts an unsuccessful response into a failure.
    pub(crate) fn refusal(self) -> Failure {
        let Self { status, body, .. } = self;
        let exit_status = match status {
            StatusCode::BAD_REQUEST => Status::Usage,
            StatusCode::SERVICE_UNAVAILABLE => Status::Unhealthy,
            StatusCode::GATEWAY_TIMEOUT => Status::Unreachable,
            _ => Status::Failed,
        };
        let field = |name: &str| body.get(name).and_then(Value::as_str).map(one_line);
        let code = field("code").map_or_else(String::new, |code| format!("[{code}]"));
        let detail = field("detail").unwrap_or_else(|| format!("HTTP {status}"));
        let failure = Failure::new(exit_status, format!("error{code}: {detail}"));
        match field("hint").filter(|hint| !hint.is_empty()) {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

/// Creates an HTTP client that uses no proxy, since a local node must not be reached through one. It does not load the system's
/// CAs, which a small container lacks.
pub(crate) fn plain_client() -> Result<Client, Failure> {
    builder()
        .tls_certs_only([])
        .build()
        .map_err(|error| Failure::caused("creating an HTTP client", &error))
}

fn builder() -> reqwest::ClientBuilder {
    /// A command that polls must not use a connection that the server is about to close for being idle.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
    Client::builder().no_proxy().pool_idle_timeout(IDLE_TIMEOUT)
}

/// Creates a client for HTTPS listeners.
fn https_client(trust: &TrustArguments) -> Result<Client, Failure> {
    let mut client = builder().http1_only().https_only(true);
    if let Some(path) = &trust.authorities {
        let authorities = Certificate::from_pem_bundle(read_text(path)?.as_bytes());
        let authorities = authorities.map_err(|error| no_pem(path, &error))?;
        client = client.tls_certs_only(authorities);
    }
    if let Some(path) = &trust.identity {
        let identity = Identity::from_pem(read_text(path)?.as_bytes());
        client = client.identity(identity.map_err(|error| no_pem(path, &error))?);
    }
    client.build().map_err(|error| {
        Failure::caused("creating an HTTPS client", &error)
            .hint("pass the CA of the listener's certificate with --ca FILE")
    })
}

/// The text of a token or PEM file.
pub(crate) fn read_text(path: &Path) -> Result<String, Failure> {
    const BYTES_MAX: u64 = 16 << 20;
    text::read(path, BYTES_MAX).map_err(|error| {
        let message = format!("{}: cannot be read: {error}", path.display());
        Failure::new(Status::Usage, message)
    })
}

fn no_pem(path: &Path, error: &reqwest::Error) -> Failure {
    let doing = format!("{}: contains no PEM certificate", path.display());
    Failure {
        status: Status::Usage,
        ..Failure::caused(&doing, error)
    }
}

/// Describes an error response: the problem's detail, or as much of the text as fits a line.
fn problem(status: StatusCode, text: &str) -> String {
    let parsed: Option<Value> = serde_json::from_str(text).ok();
    let detail = parsed
        .as_ref()
        .and_then(|problem| problem.get("detail").or_else(|| problem.get("title")))
        .and_then(Value::as_str)
        .unwrap_or_else(|| text.lines().next().unwrap_or_default());
    format!("HTTP {status}: {}", one_line(detail))
}

/// Returns the innermost cause, which is the system's own message, such as "Connection refused".
pub(crate) fn innermost(error: &reqwest::Error) -> String {
    let mut reason = "cannot connect".to_owned();
    let mut cause = std::error::Error::source(error);
    while let Some(below) = cause {
        reason = below.to_string();
        cause = below.source();
    }
    reason
}

/// Truncates untrusted text to one line, and removes control characters that could affect a terminal.
pub(crate) fn one_line(text: &str) -> String {
    const CHARS_MAX: usize = 300;
    text.chars()
        .filter(|c| !c.is_control())
        .take(CHARS_MAX)
        .collect()
}

/// Reads a token from a file: that of the preferred service if a line names it, or else that of the first line that is not a
/// comment, with or without a service name before the token. So a node's own token file works too.
pub(crate) fn read_token(path: &Path, preferred: Option<&str>) -> Result<String, Failure> {
    let shown = path.display();
    let text = read_text(path)?;
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let lines: Vec<_> = lines.map(|line| text::fields(line, 2)).collect();
    let of_preferred = lines.iter().find_map(|fields| match fields.as_slice() {
        [service, token] if service.eq_ignore_ascii_case(preferred?) => Some(token),
        _ => None,
    });
    of_preferred
        .or_else(|| lines.iter().find_map(|fields| fields.last()))
        .map(|token| (*token).to_owned())
        .ok_or_else(|| Failure::new(Status::Usage, format!("{shown}: contains no token")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_from_a_line_with_or_without_its_service() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("token");
        let read = |text: &str| {
            std::fs::write(&path, text).expect("written");
            read_token(&path, None).map_err(|failure| failure.status)
        };
        assert_eq!(
            read("# mine\n\n  default s3cret \n"),
            Ok("s3cret".to_owned())
        );
        assert_eq!(read("s3cret"), Ok("s3cret".to_owned()));
        for saved in [
            "default s3cret # sales",
            "\u{feff}s3cret\r\n",
            "# mine\rdefault 's3cret'\r",
        ] {
            assert_eq!(read(saved), Ok("s3cret".to_owned()), "{saved:?}");
        }
        assert_eq!(read("# nothing\n"), Err(Status::Usage));
        let admins = |text: &str| {
            std::fs::write(&path, text).expect("written");
            read_token(&path, Some("admin")).ok()
        };
        let both = "default s3cret\nadmin h1dden\n";
        assert_eq!(admins(both).as_deref(), Some("h1dden"));
        assert_eq!(read(both), Ok("s3cret".to_owned()));
        assert_eq!(admins("admin").as_deref(), Some("admin"), "a bare token");
        assert_eq!(admins("default s3cret").as_deref(), Some("s3cret"));
        let absent = read_token(&folder.path().join("absent"), None);
        assert_eq!(absent.map_err(|failure| failure.status), Err(Status::Usage));
    }

    #[test]
    fn refusal_has_its_code_hint_and_exit_status() {
        let outcome = |status: u16, body: Value| {
            let response = NodeResponse {
                url: "http://127.0.0.1:7801/v1".to_owned(),
                status: StatusCode::from_u16(status).expect("a status"),
                headers: HeaderMap::new(),
                body,
            };
            response.into_result::<u64>().map_err(|failure| {
                let Failure {
                    status,
                    message,
                    hint,
                    ..
                } = failure;
                (status, message.unwrap_or_default(), hint)
            })
        };
        assert_eq!(outcome(202, 7.into()), Ok(7));
        let problem = serde_json::json!({"code": "last_member", "detail": "it is the last\u{7}", "hint": "stop it"});
        assert_eq!(
            outcome(409, problem),
            Err((
                Status::Failed,
                "error[last_member]: it is the last".to_owned(),
                Some("stop it".to_owned())
            ))
        );
        let bare =
            |status| outcome(status, Value::Null).map_err(|(status, message, _)| (status, message));
        assert_eq!(
            bare(503),
            Err((
                Status::Unhealthy,
                "error: HTTP 503 Service Unavailable".to_owned()
            ))
        );
        assert_eq!(
            bare(504).map_err(|outcome| outcome.0),
            Err(Status::Unreachable)
        );
        assert_eq!(bare(400).map_err(|outcome| outcome.0), Err(Status::Usage));
        assert_eq!(
            outcome(200, "seven".into()).map_err(|outcome| outcome.0),
            Err(Status::Failed)
        );
    }

    #[test]
    fn listener_is_given_as_an_address_or_a_url() {
        let base = |text: &str| {
            let trust = TrustArguments::default();
            NodeClient::new(text, "--admin", None, Duration::from_secs(1), &trust)
                .map(|client| client.base)
                .map_err(|failure| failure.status)
        };
        let expected = Ok("http://10.0.0.9:7801".to_owned());
        assert_eq!(base("10.0.0.9:7801"), expected);
        assert_eq!(base("http://10.0.0.9:7801/"), expected);
        assert_eq!(base("ftp://10.0.0.9:7801"), Err(Status::Usage));
    }

    #[test]
    fn problem_is_shown_by_its_detail_and_other_text_by_its_first_line() {
        let detail = r#"{"title": "t", "detail": "no such service"}"#;
        assert_eq!(
            problem(StatusCode::NOT_FOUND, detail),
            "HTTP 404 Not Found: no such service"
        );
        let page = "<html>\u{7}\n<body>";
        assert_eq!(
            problem(StatusCode::BAD_GATEWAY, page),
            "HTTP 502 Bad Gateway: <html>"
        );
    }
}
