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

/// The model's name.
pub(super) const MODEL: &str = "acme/tiny";
/// The commit at which its `main` stands.
pub(super) const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// A hub, until the tests end.
pub(super) struct Hub {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    /// Where the weights' bytes are.
    store: SocketAddr,
    files: Mutex<BTreeMap<String, Served>>,
    /// Whoever does not show it gets nothing.
    token: Mutex<Option<String>>,
    cut: Mutex<Option<Cut>>,
    /// A file that gets a bare 404, as from a faulty mirror.
    hidden: Mutex<Option<&'static str>>,
    asked: Mutex<Vec<Asked>>,
}

/// A file: what the hub says of it, and what it sends.
pub(super) struct Served {
    /// Its SHA-256, by which clients name it.
    pub(super) etag: String,
    /// How long it is.
    pub(super) size: u64,
    /// Its bytes.
    pub(super) bytes: Vec<u8>,
}

/// How the next answer with weights ends too early.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cut {
    /// After so many bytes the connection is closed.
    Close(usize),
    /// After so many bytes nothing more comes.
    Hang(usize),
}

/// A request.
#[derive(Debug, Clone, Default)]
pub(super) struct Asked {
    /// `HEAD` or `GET`.
    pub(super) method: String,
    /// What for.
    pub(super) path: String,
    /// Its headers, by their names in lower case.
    pub(super) headers: BTreeMap<String, String>,
}

#[derive(Default)]
struct Answer {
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
            (name, Served::honest(bytes))
        });
        let shared = Arc::new(Shared {
            store: at(&store),
            files: Mutex::new(files.collect()),
            token: Mutex::default(),
            cut: Mutex::default(),
            hidden: Mutex::default(),
            asked: Mutex::default(),
        });
        let address = at(&hub);
        listen_to(hub, &shared, hub_answer);
        listen_to(store, &shared, store_answer);
        Self { address, shared }
    }

    /// What `HF_ENDPOINT` is to say.
    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// From now on only whoever shows this token gets something.
    pub(super) fn guard(&self, token: &str) {
        *self.shared.token.lock() = Some(token.to_owned());
    }

    /// Breaks the next answer with weights off.
    pub(super) fn cut(&self, cut: Cut) {
        *self.shared.cut.lock() = Some(cut);
    }

    /// Responds to requests for this file with a bare 404.
    pub(super) fn hide(&self, file: Option<&'static str>) {
        *self.shared.hidden.lock() = file;
    }

    /// Changes what is said of a file, or sent.
    pub(super) fn change(&self, file: &str, change: impl FnOnce(&mut Served)) {
        change(self.shared.files.lock().get_mut(file).expect("a file"));
    }

    /// All requests since the last call; those for weights' bytes have no `/resolve/` in their paths.
    pub(super) fn asked(&self) -> Vec<Asked> {
        std::mem::take(&mut *self.shared.asked.lock())
    }
}

impl Served {
    /// A file that is what it is said to be.
    pub(super) fn honest(bytes: Vec<u8>) -> Self {
        let digest = digest(&SHA256, &bytes);
        let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
        Self {
            etag: digits.collect(),
            size: u64::try_from(bytes.len()).expect("a small file"),
            bytes,
        }
    }
}

fn listen_to(listener: TcpListener, shared: &Arc<Shared>, answer: fn(&Shared, &Asked) -> Answer) {
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                let _client_is_gone = talk(stream, &shared, answer);
            });
        }
    });
}

/// One request and its answer, after which the connection is closed.
fn talk(
    mut stream: TcpStream,
    shared: &Shared,
    answer: fn(&Shared, &Asked) -> Answer,
) -> io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let asked = read(&mut reader)?;
    let is_head = asked.method == "HEAD";
    let answer = answer(shared, &asked);
    shared.asked.lock().push(asked);
    write!(
        stream,
        "HTTP/1.1 {}\r\nconnection: close\r\n",
        answer.status
    )?;
    for (name, value) in &answer.headers {
        write!(stream, "{name}: {value}\r\n")?;
    }
    stream.write_all(b"\r\n")?;
    if is_head {
        return Ok(());
    }
    let sent = match answer.cut {
        Some(Cut::Close(bytes) | Cut::Hang(bytes)) => answer.body.get(..bytes).unwrap_or_default(),
        None => answer.body.as_slice(),
    };
    stream.write_all(sent)?;
    if matches!(answer.cut, Some(Cut::Hang(_))) {
        // Comes back when the client has gone.
        reader.read_to_end(&mut Vec::new())?;
    }
    Ok(())
}

fn read(reader: &mut impl io::BufRead) -> io::Result<Asked> {
    let mut lines = reader.lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    let mut words = first.split(' ').map(str::to_owned);
    let mut asked = Asked {
        method: words.next().unwrap_or_default(),
        path: words.next().unwrap_or_default(),
        ..Asked::default()
    };
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        let value = value.trim().to_owned();
        asked.headers.insert(name.to_lowercase(), value);
    }
    Ok(asked)
}

fn refused(status: &'static str, code: &str, message: &str) -> Answer {
    Answer {
        status,
        headers: vec![
            ("x-error-code", code.to_owned()),
            ("x-error-message", message.to_owned()),
            ("x-repo-commit", COMMIT.to_owned()),
            ("content-length", "0".to_owned()),
        ],
        ..Answer::default()
    }
}

fn hub_answer(shared: &Shared, asked: &Asked) -> Answer {
    let place = format!("/{MODEL}/resolve/");
    let place = asked.path.strip_prefix(&place);
    let Some((revision, name)) = place.and_then(|place| place.split_once('/')) else {
        return refused(
            "401 Unauthorized",
            "RepoNotFound",
            "Invalid username or password.",
        );
    };
    let token = shared.token.lock().clone();
    let shown = asked.headers.get("authorization");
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
        return Answer {
            status: "404 Not Found",
            ..Answer::default()
        };
    }
    let files = shared.files.lock();
    let Some(file) = files.get(name) else {
        return refused("404 Not Found", "EntryNotFound", "Entry not found");
    };
    let commit = ("x-repo-commit", COMMIT.to_owned());
    if name.ends_with(".safetensors") {
        return Answer {
            status: "302 Found",
            headers: vec![
                commit,
                ("x-linked-etag", format!("\"{}\"", file.etag)),
                ("x-linked-size", file.size.to_string()),
                ("location", format!("http://{}/{name}", shared.store)),
                ("content-length", "0".to_owned()),
            ],
            ..Answer::default()
        };
    }
    Answer {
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

fn store_answer(shared: &Shared, asked: &Asked) -> Answer {
    let files = shared.files.lock();
    let file = files.get(asked.path.trim_start_matches('/'));
    let bytes = file.expect("a file that the hub named").bytes.as_slice();
    let range = asked.headers.get("range");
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
    Answer {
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
