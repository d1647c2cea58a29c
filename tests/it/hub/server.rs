//! A mock hub with one model, which responds to `HEAD` and `GET` of a file as huggingface.co does. As there, weights are served
//! from another address, which must not receive the token.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;

use aws_lc_rs::digest::{SHA256, digest};
use parking_lot::Mutex;

/// The name of the mock hub's model.
pub(super) const MODEL: &str = "acme/tiny";
/// The commit of the model's `main` branch.
pub(super) const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// A mock hub, which runs until the test process ends.
pub(super) struct Hub {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    /// The address of the file store that serves the weights.
    store: SocketAddr,
    files: Mutex<BTreeMap<String, MockFile>>,
    /// The token that requests must present, if any.
    token: Mutex<Option<String>>,
    cut: Mutex<Option<Cut>>,
    /// A file that gets a bare 404, as from a faulty mirror.
    hidden: Mutex<Option<&'static str>>,
    requests: Mutex<Vec<RecordedRequest>>,
}

/// A file: the metadata that the hub reports, and the bytes that it sends.
pub(super) struct MockFile {
    /// The file's SHA-256, by which clients name it.
    pub(super) etag: String,
    /// The file's size in bytes, as the mock hub reports it.
    pub(super) size: u64,
    /// The file's bytes.
    pub(super) bytes: Vec<u8>,
}

/// How the next response with weights is cut short.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cut {
    /// The mock hub closes the connection after this many bytes.
    Close(usize),
    /// The mock hub stalls the connection after this many bytes.
    Hang(usize),
}

/// A request that the mock hub received.
#[derive(Debug, Clone, Default)]
pub(super) struct RecordedRequest {
    /// The request's HTTP method: `HEAD` or `GET`.
    pub(super) method: String,
    /// The request path.
    pub(super) path: String,
    /// The request's headers, by their names in lower case.
    pub(super) headers: BTreeMap<String, String>,
}

#[derive(Default)]
struct MockResponse {
    status: &'static str,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
    cut: Option<Cut>,
}

impl Hub {
    /// A hub whose model has the files of this folder.
    pub(super) fn of(folder: &Path) -> Self {
        let listen = || TcpListener::bind("127.0.0.1:0").expect("a port");
        let (hub, store) = (listen(), listen());
        let at = |listener: &TcpListener| listener.local_addr().expect("its address");
        let files = fs::read_dir(folder).expect("a folder").map(|file| {
            let file = file.expect("a file");
            let bytes = fs::read(file.path()).expect("its bytes");
            let name = file.file_name().to_string_lossy().into_owned();
            (name, MockFile::new(bytes))
        });
        let shared = Arc::new(Shared {
            store: at(&store),
            files: Mutex::new(files.collect()),
            token: Mutex::default(),
            cut: Mutex::default(),
            hidden: Mutex::default(),
            requests: Mutex::default(),
        });
        let address = at(&hub);
        listen_to(hub, &shared, hub_response);
        listen_to(store, &shared, store_response);
        Self { address, shared }
    }

    /// The value for `HF_ENDPOINT`.
    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Requires this token for all further requests.
    pub(super) fn require_token(&self, token: &str) {
        *self.shared.token.lock() = Some(token.to_owned());
    }

    /// Cuts the next response with weights short.
    pub(super) fn cut(&self, cut: Cut) {
        *self.shared.cut.lock() = Some(cut);
    }

    /// Responds to requests for this file with a bare 404.
    pub(super) fn hide(&self, file: Option<&'static str>) {
        *self.shared.hidden.lock() = file;
    }

    /// Changes a file's metadata or bytes.
    pub(super) fn change(&self, file: &str, change: impl FnOnce(&mut MockFile)) {
        change(self.shared.files.lock().get_mut(file).expect("a file"));
    }

    /// All requests since the last call; those for weights' bytes have no `/resolve/` in their paths.
    pub(super) fn take_requests(&self) -> Vec<RecordedRequest> {
        std::mem::take(&mut *self.shared.requests.lock())
    }
}

impl MockFile {
    /// Creates a file whose metadata matches its bytes.
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        let digest = digest(&SHA256, &bytes);
        let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
        Self {
            etag: digits.collect(),
            size: u64::try_from(bytes.len()).expect("a small file"),
            bytes,
        }
    }
}

fn listen_to(
    listener: TcpListener,
    shared: &Arc<Shared>,
    handler: fn(&Shared, &RecordedRequest) -> MockResponse,
) {
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                let _client_is_gone = serve(stream, &shared, handler);
            });
        }
    });
}

/// Serves one request, and closes the connection.
fn serve(
    mut stream: TcpStream,
    shared: &Shared,
    reply: fn(&Shared, &RecordedRequest) -> MockResponse,
) -> io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let request = read(&mut reader)?;
    let is_head = request.method == "HEAD";
    let reply = reply(shared, &request);
    shared.requests.lock().push(request);
    write!(stream, "HTTP/1.1 {}\r\nconnection: close\r\n", reply.status)?;
    for (name, value) in &reply.headers {
        write!(stream, "{name}: {value}\r\n")?;
    }
    stream.write_all(b"\r\n")?;
    if is_head {
        return Ok(());
    }
    let sent = match reply.cut {
        Some(Cut::Close(bytes) | Cut::Hang(bytes)) => reply.body.get(..bytes).unwrap_or_default(),
        None => reply.body.as_slice(),
    };
    stream.write_all(sent)?;
    if matches!(reply.cut, Some(Cut::Hang(_))) {
        // Returns when the client has disconnected.
        reader.read_to_end(&mut Vec::new())?;
    }
    Ok(())
}

fn read(reader: &mut impl io::BufRead) -> io::Result<RecordedRequest> {
    let mut lines = reader.lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    let mut parts = first.split(' ').map(str::to_owned);
    let mut request = RecordedRequest {
        method: parts.next().unwrap_or_default(),
        path: parts.next().unwrap_or_default(),
        ..RecordedRequest::default()
    };
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        let value = value.trim().to_owned();
        request.headers.insert(name.to_lowercase(), value);
    }
    Ok(request)
}

fn refused(status: &'static str, code: &str, message: &str) -> MockResponse {
    MockResponse {
        status,
        headers: vec![
            ("x-error-code", code.to_owned()),
            ("x-error-message", message.to_owned()),
            ("x-repo-commit", COMMIT.to_owned()),
            ("content-length", "0".to_owned()),
        ],
        ..MockResponse::default()
    }
}

fn hub_response(shared: &Shared, request: &RecordedRequest) -> MockResponse {
    let route = format!("/{MODEL}/resolve/");
    let route = request.path.strip_prefix(&route);
    let Some((revision, name)) = route.and_then(|route| route.split_once('/')) else {
        return refused(
            "401 Unauthorized",
            "RepoNotFound",
            "Invalid username or password.",
        );
    };
    let token = shared.token.lock().clone();
    let shown = request.headers.get("authorization");
    if token.is_some_and(|token| shown != Some(&format!("Bearer {token}"))) {
        return refused(
            "401 Unauthorized",
            "GatedRepo",
            "Access to this model is restricted.",
        );
    }
    if ![COMMIT, "main"].contains(&revision) {
        return refused("404 Not Found", "RevisionNotFound", "Invalid rev id");
    }
    if *shared.hidden.lock() == Some(name) {
        return MockResponse {
            status: "404 Not Found",
            ..MockResponse::default()
        };
    }
    let files = shared.files.lock();
    let Some(file) = files.get(name) else {
        return refused("404 Not Found", "EntryNotFound", "Entry not found");
    };
    let commit = ("x-repo-commit", COMMIT.to_owned());
    if name.ends_with(".safetensors") {
        return MockResponse {
            status: "302 Found",
            headers: vec![
                commit,
                ("x-linked-etag", format!("\"{}\"", file.etag)),
                ("x-linked-size", file.size.to_string()),
                ("location", format!("http://{}/{name}", shared.store)),
                ("content-length", "0".to_owned()),
            ],
            ..MockResponse::default()
        };
    }
    MockResponse {
        status: "200 OK",
        headers: vec![
            commit,
            ("etag", format!("\"{}\"", file.etag)),
            ("content-length", file.size.to_string()),
        ],
        body: file.bytes.clone(),
        cut: None,
    }
}

fn store_response(shared: &Shared, request: &RecordedRequest) -> MockResponse {
    let files = shared.files.lock();
    let file = files.get(request.path.trim_start_matches('/'));
    let bytes = file.expect("a file that the hub named").bytes.as_slice();
    let range = request.headers.get("range");
    let from = range.and_then(|range| {
        range
            .strip_prefix("bytes=")?
            .strip_suffix('-')?
            .parse::<usize>()
            .ok()
    });
    let rest = bytes.get(from.unwrap_or(0)..).unwrap_or_default();
    let mut headers = vec![("content-length", rest.len().to_string())];
    if let Some(from) = from {
        let (last, all) = (bytes.len().saturating_sub(1), bytes.len());
        headers.push(("content-range", format!("bytes {from}-{last}/{all}")));
    }
    MockResponse {
        status: if from.is_some() {
            "206 Partial Content"
        } else {
            "200 OK"
        },
        headers,
        body: rest.to_vec(),
        cut: shared.cut.lock().take(),
    }
}
