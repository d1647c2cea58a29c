//! TLS 1.3 for listeners, with certificates that are reloaded when their files change.
//!
//! Open connections keep the certificate that they started with. A client certificate only permits the connection;
//! authorization still needs a token.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::UnixMs;
use ultrakv_cluster::transport::tls::expiry;
use ultrakv_config::TlsSettings;

use crate::problem::{PROBLEM_JSON, Problem};
use crate::reloadable::Reloadable;

/// rustls reads 4 KiB at a time; without a buffer below it, that is four system calls for each record.
const READ_BUFFER_BYTES: usize = 32 << 10;
/// The first byte of every TLS connection: a record of the handshake.
const HANDSHAKE: u8 = 22;

/// Why the TLS configuration of a listener could not be loaded.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file cannot be read, or does not hold what it should.
    #[error("cannot read a {what} from {path}: {reason}", path = .path.display())]
    File {
        /// The path of the TLS file that cannot be used.
        path: PathBuf,
        /// The expected content, such as "certificate".
        what: &'static str,
        /// Why the file could not be read.
        reason: String,
    },
    /// Certificate, key and authority do not fit together.
    #[error("the certificate {path} cannot be used: {reason}", path = .path.display())]
    Refused {
        /// The path of the certificate file.
        path: PathBuf,
        /// The TLS library's error message.
        reason: String,
    },
}

impl TlsError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::File { .. } => "tls_file",
            Self::Refused { .. } => "tls_refused",
        }
    }
}

/// The TLS configuration of a listener.
#[derive(Debug, Clone)]
pub struct Tls {
    files: Arc<Reloadable<Loaded>>,
    is_required: bool,
}

/// The TLS configuration loaded from one version of the certificate and key files.
struct Loaded {
    config: Arc<ServerConfig>,
    expiry: Option<UnixMs>,
}

impl Tls {
    /// Reads a listener's TLS files; `key` is the setting that names the certificate.
    ///
    /// # Errors
    /// [`TlsError`] if a file is unreadable or the certificate cannot be used.
    pub fn read(key: &'static str, settings: &TlsSettings) -> Result<Self, TlsError> {
        let mut files = vec![settings.cert.clone(), settings.key.clone()];
        files.extend(settings.client_ca.clone());
        let settings = settings.clone();
        Ok(Self {
            files: Reloadable::new(key, files, move || load(&settings))?,
            is_required: true,
        })
    }

    /// Sets whether a client that does not speak TLS is refused, as it is by default.
    #[must_use]
    pub fn required(self, is_required: bool) -> Self {
        Self {
            is_required,
            ..self
        }
    }

    /// Whether a connection that begins with this byte must make a handshake.
    pub(super) const fn applies_to(&self, first_byte: u8) -> bool {
        self.is_required || first_byte == HANDSHAKE
    }

    /// The earliest expiry in the certificate chain in use.
    #[must_use]
    pub fn expiry(&self) -> Option<UnixMs> {
        self.files.now().expiry
    }

    /// Reloads the TLS files when they change.
    pub(super) fn follow(&self, stop: CancellationToken) {
        self.files.follow(stop);
    }

    /// Performs the TLS handshake. A client that does not speak TLS gets an HTTP error instead.
    pub(super) async fn accept(
        &self,
        mut stream: TcpStream,
        first_byte: u8,
    ) -> io::Result<TlsStream<BufReader<TcpStream>>> {
        if first_byte != HANDSHAKE {
            refuse_plain(&mut stream).await?;
            return Err(io::Error::other("plain HTTP"));
        }
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let config = Arc::clone(&self.files.now().config);
        TlsAcceptor::from(config).accept(stream).await
    }
}

/// Sends an explanatory 400 to a plain HTTP client. Without it, a browser would only report a closed connection.
async fn refuse_plain(stream: &mut TcpStream) -> io::Result<()> {
    let problem = Problem::bad_request(
        "tls_expected",
        "this listener requires HTTPS, but the request was plain HTTP",
    );
    let body = serde_json::to_string(&problem.body(None))?;
    let length = body.len();
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: {PROBLEM_JSON}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread bytes would reset the connection, and the reset could overtake the response.
    let mut unread = [0_u8; 1_024];
    while stream.read(&mut unread).await? > 0 {}
    Ok(())
}

fn load(settings: &TlsSettings) -> Result<Loaded, TlsError> {
    let refused = |reason: String| TlsError::Refused {
        path: settings.cert.clone(),
        reason,
    };
    let chain = certificates(&settings.cert)?;
    let earliest = chain.iter().filter_map(|cert| expiry(cert.as_ref())).min();
    let key = PrivateKeyDer::from_pem_slice(read(&settings.key, "private key")?.as_bytes())
        .map_err(|error| unreadable(&settings.key, "private key", &error))?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| refused(error.to_string()))?;
    let builder = match &settings.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for authority in certificates(path)? {
                let added = roots.add(authority);
                added.map_err(|error| unreadable(path, "CA certificate", &error))?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .build()
                .map_err(|error| unreadable(path, "CA certificate", &error))?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let mut config = builder
        .with_single_cert(chain, key)
        .map_err(|error| refused(error.to_string()))?;
    config.alpn_protocols = vec![
        b"h2".to_vec(),
        b"http/1.1".to_vec(),
        ultrakv_wire::client::ALPN.to_vec(),
    ];
    // Early data can be replayed.
    config.max_early_data_size = 0;
    Ok(Loaded {
        config: Arc::new(config),
        expiry: earliest,
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const WHAT: &str = "certificate";
    let found = CertificateDer::pem_slice_iter(read(path, WHAT)?.as_bytes())
        .collect::<Result<Vec<_>, pem::Error>>()
        .map_err(|error| unreadable(path, WHAT, &error))?;
    if found.is_empty() {
        return Err(unreadable(path, WHAT, &"the file contains none"));
    }
    Ok(found)
}

fn read(path: &Path, what: &'static str) -> Result<String, TlsError> {
    const BYTES_MAX: u64 = 16 << 20;
    ultrakv_config::text::read(path, BYTES_MAX).map_err(|error| unreadable(path, what, &error))
}

fn unreadable(path: &Path, what: &'static str, reason: &dyn std::fmt::Display) -> TlsError {
    TlsError::File {
        path: path.to_owned(),
        what,
        reason: reason.to_string(),
    }
}
