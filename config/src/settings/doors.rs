//! Listener settings: addresses, TLS and authentication.

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnet::IpNet;

/// One listening address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DoorSettings {
    /// Where the door listens; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// The certificate that the door shows, with its chain; plain HTTP without it.
    pub tls_cert: Option<PathBuf>,
    /// The certificate's key.
    pub tls_key: Option<PathBuf>,
    /// Authorities of which every client must show a certificate; clients need none without it.
    pub tls_client_ca: Option<PathBuf>,
    /// Networks that the door answers; all of them when it is empty.
    pub allow: Vec<IpNet>,
    /// Networks that it never answers.
    pub deny: Vec<IpNet>,
    /// Proxies whose `x-forwarded-for` is believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Origins of web pages that may call, such as `https://tools.example.com`.
    pub cors_origins: Vec<String>,
}

/// The files of a door's TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate, with its chain.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Authorities of which every client must show a certificate.
    pub client_ca: Option<PathBuf>,
}

impl DoorSettings {
    /// A door that speaks plain HTTP.
    #[must_use]
    pub const fn plain(bind: SocketAddr) -> Self {
        Self {
            bind,
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
            allow: Vec::new(),
            deny: Vec::new(),
            trusted_proxies: Vec::new(),
            cors_origins: Vec::new(),
        }
    }

    /// Its TLS; none where it speaks plain HTTP.
    #[must_use]
    pub fn tls(&self) -> Option<TlsSettings> {
        Some(TlsSettings {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            client_ca: self.tls_client_ca.clone(),
        })
    }
}

/// The binary protocol, which shares the port of the HTTP listener and adds a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinarySettings {
    /// The host and port by which clients reach this node; derived from `http.bind` without it.
    pub advertise: Option<String>,
    /// Whether the Unix socket is opened.
    pub local: bool,
    /// Its path; a name in the abstract namespace without it.
    pub socket: Option<PathBuf>,
}

impl Default for BinarySettings {
    fn default() -> Self {
        Self {
            advertise: None,
            local: true,
            socket: None,
        }
    }
}

/// The listener for Redis clients, which has the TLS and the allowed networks of the main listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RespSettings {
    /// Where it listens; there is none without it.
    pub bind: Option<SocketAddr>,
    /// Where cluster clients reach it; derived from `bind` without it.
    pub advertise: Option<SocketAddr>,
    /// Connections that it keeps open, idle ones included.
    pub connections_max: u32,
}

impl Default for RespSettings {
    fn default() -> Self {
        Self {
            bind: None,
            advertise: None,
            connections_max: 16_384,
        }
    }
}

/// Who may come in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthSettings {
    /// Lines of `service token`, or `scopes token`.
    pub token_file: Option<PathBuf>,
    /// Lines of `name scopes digest`: who may sign in with a password.
    pub user_file: Option<PathBuf>,
    /// Lines of `name scopes secret`: who may sign requests.
    pub signer_file: Option<PathBuf>,
    /// The keys that another house signs its tokens with: an address or a file.
    pub jwt_keys: Option<String>,
    /// Who must have issued such a token.
    pub jwt_issuer: Option<String>,
    /// For whom it must be.
    pub jwt_audience: Option<String>,
    /// The claim that lists its scopes, with full stops between the objects that it lies in; `scope` without it.
    pub jwt_claim: Option<String>,
    /// What other words in that claim mean: `editors=bul:write ops=admin:write`.
    pub jwt_scopes: Option<String>,
}

impl AuthSettings {
    /// Whether callers must prove who they are; without any way to do that, every door stays on this machine.
    #[must_use]
    pub const fn asks_proof(&self) -> bool {
        self.token_file.is_some()
            || self.user_file.is_some()
            || self.signer_file.is_some()
            || self.jwt_keys.is_some()
    }
}

/// What is written down of refusals, of signing in, and of changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditSettings {
    /// One JSON object a line; into the log without it.
    pub file: Option<PathBuf>,
    /// The size at which the file is put aside.
    pub bytes_max: u64,
    /// Files that are kept, the present one among them.
    pub files_max: u32,
}

impl Default for AuditSettings {
    fn default() -> Self {
        Self {
            file: None,
            bytes_max: 16 << 20,
            files_max: 8,
        }
    }
}
