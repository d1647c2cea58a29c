//! HTTP client for commands that call a running node. It maps every failure to an exit status.

use std::path::Path;
use std::time::Duration;

use reqwest::{
    Body, Certificate, Client, Identity, Method, RequestBuilder, Response, StatusCode, Url,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ultrakv_config::text;
use ultrakv_gateway::limits::BACKUP_TIME_MAX;

use crate::args::TrustArguments;
use crate::exit::{Failure, Status};

/// No answer a command asks for is this long.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// A client of one node.
pub(crate) struct NodeClient {
    http: Client,
    base: String,
    /// How the operator names another door.
    flag: &'static str,
    token: Option<String>,
    timeout: Duration,
}

/// An answer that was understood.
pub(crate) struct Answer {
    url: String,
    /// Its status.
    pub(crate) status: StatusCode,
    /// Its body.
    pub(crate) body: Value,
}

impl NodeClient {
    /// A client of the door at `base`, an address and port or a URL, which the operator names by `flag`.
    pub(crate) fn new(
        base: &str,
        flag: &'static str,
        token: Option<String>,
        timeout: Duration,
        trust: &TrustArguments,
    ) -> Result<Self, Failure> {
        let mut base = base.trim_end_matches('/').to_owned();
        if !base.contains("://") {
            base.insert_str(0, "http://");
        }
        let http = if base.starts_with("https://") {
            safe_client(trust)?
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

    /// Asks for `path`; any answer in JSON is an answer, whatever its status, but for a refused token.
    pub(crate) async fn get(&self, path: &str) -> Result<Answer, Failure> {
        self.ask(Method::GET, path, None).await
    }

    /// Asks for a change; answers are as those of [`Self::get`].
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Answer, Failure> {
        self.ask(Method::POST, path, Some(body)).await
    }

    /// Puts something in the place of what is there; answers are as those of [`Self::get`].
    pub(crate) async fn put(&self, path: &str, body: &Value) -> Result<Answer, Failure> {
        self.ask(Method::PUT, path, Some(body)).await
    }

    /// Takes something away; answers are as those of [`Self::get`].
    pub(crate) async fn delete(&self, path: &str) -> Result<Answer, Failure> {
        self.ask(Method::DELETE, path, None).await
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        sent: Option<&Value>,
    ) -> Result<Answer, Failure> {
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
        self.answer(response, url).await
    }

    /// Puts bytes, with these headers; answers are as those of [`Self::get`].
    pub(crate) async fn put_bytes(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<Answer, Failure> {
        let url = format!("{}{path}", self.base);
        let mut request = self.http.put(&url).timeout(self.timeout).body(body);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.send(request, &url).await?;
        self.answer(response, url).await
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
            Err(self.answer(response, url).await?.refusal())
        }
    }

    /// Sends an archive of so many bytes; answers are as those of [`Self::get`].
    pub(crate) async fn upload(
        &self,
        path: &str,
        service: Option<&str>,
        bytes: u64,
        body: Body,
    ) -> Result<Answer, Failure> {
        let (request, url) = self.transfer(path, service)?;
        let request = request
            .header("content-type", "application/octet-stream")
            .header("content-length", bytes)
            .body(body);
        let response = self.send(request, &url).await?;
        self.answer(response, url).await
    }

    /// A request that may take as long as a backup, and its URL.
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

    async fn answer(&self, response: Response, url: String) -> Result<Answer, Failure> {
        let status = response.status();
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
        Ok(Answer {
            url,
            status,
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
                Ok(Some(chunk)) if bytes.len() + chunk.len() > ANSWER_BYTES_MAX => {
                    let message =
                        format!("{url}: the response is larger than {ANSWER_BYTES_MAX} bytes");
                    return Err(Failure::new(Status::Failed, message));
                }
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk),
                Ok(None) => return Ok(String::from_utf8_lossy(&bytes).into_owned()),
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

impl Answer {
    /// What was asked for, or why it was not granted.
    pub(crate) fn granted<T: DeserializeOwned>(self) -> Result<T, Failure> {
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

    /// The failure that an unsuccessful answer stands for.
    pub(crate) fn refusal(self) -> Failure {
        let Self { status, body, .. } = self;
        let how = match status {
            StatusCode::BAD_REQUEST => Status::Usage,
            StatusCode::SERVICE_UNAVAILABLE => Status::Unhealthy,
            StatusCode::GATEWAY_TIMEOUT => Status::Unreachable,
            _ => Status::Failed,
        };
        let word = |name: &str| body.get(name).and_then(Value::as_str).map(one_line);
        let code = word("code").map_or_else(String::new, |code| format!("[{code}]"));
        let detail = word("detail").unwrap_or_else(|| format!("HTTP {status}"));
        let failure = Failure::new(how, format!("error{code}: {detail}"));
        match word("hint").filter(|hint| !hint.is_empty()) {
            Some(hint) => failure.hint(hint),
            None => failure,
        }
    }
}

/// A client without proxies: a node on this machine must not be asked through one. Nor does it look for this machine's
/// authorities, which a small container does not have.
pub(crate) fn plain_client() -> Result<Client, Failure> {
    Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .build()
        .map_err(|error| Failure::caused("creating an HTTP client", &error))
}

/// A client of doors that speak HTTPS.
fn safe_client(trust: &TrustArguments) -> Result<Client, Failure> {
    let mut client = Client::builder().http1_only().no_proxy().https_only(true);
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
fn read_text(path: &Path) -> Result<String, Failure> {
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

/// What a refused request was told: the problem's detail, or as much of the text as fits a line.
fn problem(status: StatusCode, text: &str) -> String {
    let parsed: Option<Value> = serde_json::from_str(text).ok();
    let detail = parsed
        .as_ref()
        .and_then(|problem| problem.get("detail").or_else(|| problem.get("title")))
        .and_then(Value::as_str)
        .unwrap_or_else(|| text.lines().next().unwrap_or_default());
    format!("HTTP {status}: {}", one_line(detail))
}

/// The innermost cause, which is the system's own word, such as "Connection refused".
pub(crate) fn innermost(error: &reqwest::Error) -> String {
    let mut reason = "cannot connect".to_owned();
    let mut cause = std::error::Error::source(error);
    while let Some(below) = cause {
        reason = below.to_string();
        cause = below.source();
    }
    reason
}

/// As much of somebody else's text as fits a line, and nothing that moves a terminal's cursor.
pub(crate) fn one_line(text: &str) -> String {
    const CHARS_MAX: usize = 300;
    text.chars()
        .filter(|c| !c.is_control())
        .take(CHARS_MAX)
        .collect()
}

/// The token of a file: that of the preferred service where a line names it, else the first line that is not a comment, with or
/// without the service's name before the token. So a node's own token file will do.
pub(crate) fn read_token(path: &Path, preferred: Option<&str>) -> Result<String, Failure> {
    let (shown, text) = (path.display(), read_text(path)?);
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
    fn a_refused_change_is_told_with_its_code_its_hint_and_a_status_of_its_own() {
        let told = |status: u16, body: Value| {
            let answer = Answer {
                url: "http://127.0.0.1:7801/v1".to_owned(),
                status: StatusCode::from_u16(status).expect("a status"),
                body,
            };
            answer.granted::<u64>().map_err(|failure| {
                let Failure {
                    status,
                    message,
                    hint,
                } = failure;
                (status, message.unwrap_or_default(), hint)
            })
        };
        assert_eq!(told(202, 7.into()), Ok(7));
        let problem = serde_json::json!({"code": "last_member", "detail": "it is the last\u{7}", "hint": "stop it"});
        assert_eq!(
            told(409, problem),
            Err((
                Status::Failed,
                "error[last_member]: it is the last".to_owned(),
                Some("stop it".to_owned())
            ))
        );
        let bare =
            |status| told(status, Value::Null).map_err(|(status, message, _)| (status, message));
        assert_eq!(
            bare(503),
            Err((
                Status::Unhealthy,
                "error: HTTP 503 Service Unavailable".to_owned()
            ))
        );
        assert_eq!(bare(504).map_err(|told| told.0), Err(Status::Unreachable));
        assert_eq!(bare(400).map_err(|told| told.0), Err(Status::Usage));
        assert_eq!(
            told(200, "seven".into()).map_err(|told| told.0),
            Err(Status::Failed)
        );
    }

    #[test]
    fn a_door_is_an_address_or_a_url() {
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
    fn a_problem_is_told_by_its_detail_and_other_text_by_its_first_line() {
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
