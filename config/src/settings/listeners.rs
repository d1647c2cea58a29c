//! Listener settings: addresses, TLS and authentication.

use std::net::SocketAddr;
use std::path::PathBuf;

use ipnet::IpNet;

/// Settings of one HTTP listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerSettings {
    /// Bind address; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// Server certificate with its chain; if `None`, the listener serves plain HTTP.
    pub tls_cert: Option<PathBuf>,
    /// The file with the private key of the server certificate.
    pub tls_key: Option<PathBuf>,
    /// CAs for client certificates; if set, every client must present one.
    pub tls_client_ca: Option<PathBuf>,
    /// Allowed client networks; empty allows all.
    pub allow: Vec<IpNet>,
    /// Refused client networks.
    pub deny: Vec<IpNet>,
    /// Proxies whose `x-forwarded-for` is trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Allowed CORS origins, such as `https://tools.example.com`.
    pub cors_origins: Vec<String>,
}

/// The TLS files of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate, with its chain.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// CAs for client certificates; if set, every client must present one.
    pub client_ca: Option<PathBuf>,
}

impl ListenerSettings {
    /// Returns the settings of a plain HTTP listener.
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

    /// Returns the TLS files, or `None` for plain HTTP.
    #[must_use]
    pub fn tls(&self) -> Option<TlsSettings> {
        Some(TlsSettings {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            client_ca: self.tls_client_ca.clone(),
        })
    }

    /// Whether the listener refuses connections without TLS. Only TLS can show a client's certificate.
    #[must_use]
    pub const fn needs_tls(&self, auth: &AuthSettings) -> bool {
        self.tls_cert.is_some() && (!auth.allow_plain || self.tls_client_ca.is_some())
    }
}

/// The binary protocol, which shares the port of the HTTP listener and adds a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinarySettings {
    /// The host and port where clients reach this node; derived from `http.bind` if `None`.
    pub advertise: Option<String>,
    /// Whether the binary protocol's Unix socket is opened.
    pub local: bool,
    /// Path of the Unix socket; if `None`, a name in the abstract namespace is used.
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
    /// The Redis listener's bind address; `None` disables the listener.
    pub bind: Option<SocketAddr>,
    /// Address where cluster clients reach the listener; derived from `bind` if `None`.
    pub advertise: Option<SocketAddr>,
    /// The most open connections of the Redis listener, including idle ones.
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

/// Authentication settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthSettings {
    /// The file of bearer tokens, with lines of `service token` or `scopes token`.
    pub token_file: Option<PathBuf>,
    /// File of `name scopes digest` lines: users with password login.
    pub user_file: Option<PathBuf>,
    /// File of `name scopes secret` lines: clients that sign their requests.
    pub signer_file: Option<PathBuf>,
    /// URL or file of the public keys with which an external issuer's JWTs are verified.
    pub jwt_keys: Option<String>,
    /// The `iss` claim that a JWT must have.
    pub jwt_issuer: Option<String>,
    /// The `aud` claim that a JWT must have.
    pub jwt_audience: Option<String>,
    /// Dotted path of the JWT claim that lists the scopes; `scope` by default.
    pub jwt_claim: Option<String>,
    /// Maps other values of the JWT's scope claim to scopes: `editors=bul:write ops=admin:write`.
    pub jwt_scopes: Option<String>,
    /// Whether credentials may arrive from other machines without TLS.
    pub allow_plain: bool,
}

impl AuthSettings {
    /// Returns whether callers must authenticate. If not, every listener is restricted to loopback.
    #[must_use]
    pub const fn asks_proof(&self) -> bool {
        self.token_file.is_some()
            || self.user_file.is_some()
            || self.signer_file.is_some()
            || self.jwt_keys.is_some()
    }
}

/// Settings of the audit log, which records refusals, logins and changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditSettings {
    /// The audit log's file of JSON lines; if `None`, records go to the node's log.
    pub file: Option<PathBuf>,
    /// The size at which the audit log's file is rotated.
    pub bytes_max: u64,
    /// The number of audit log files to keep, including the current one.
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
