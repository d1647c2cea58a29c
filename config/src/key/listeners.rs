//! Keys of the `http`, `binary`, `resp`, `admin`, `auth` and `audit` sections: listeners, authentication and the audit log.

use super::native::{BYTES_MAX, bytes, count, setting};
use super::{Key, Meaning};
use crate::plain::{ByteCount, Plain};
use crate::value::{Kind, Value};

/// The keys of the settings sections `http`, `admin`, `binary`, `resp`, `auth` and `audit`.
pub(super) const KEYS: &[Key] = &[
    setting!(
        "http.bind",
        Kind::Address,
        http.bind,
        "Address of the main listener; any but loopback requires authentication and TLS."
    ),
    setting!(
        "http.tls_cert",
        Kind::Path,
        http.tls_cert,
        "PEM certificate chain; enables TLS. Reloaded when it changes."
    ),
    setting!("http.tls_key", Kind::Path, http.tls_key, "PEM private key."),
    setting!(
        "http.tls_client_ca",
        Kind::Path,
        http.tls_client_ca,
        "PEM CAs; if set, clients need a certificate as well as a token."
    ),
    setting!(
        "http.allow",
        Kind::Networks,
        http.allow,
        "Allowed client networks, such as 10.0.0.0/8. Default: all."
    ),
    setting!(
        "http.deny",
        Kind::Networks,
        http.deny,
        "Refused client networks."
    ),
    setting!(
        "http.trusted_proxies",
        Kind::Networks,
        http.trusted_proxies,
        "Proxies whose x-forwarded-for is trusted."
    ),
    setting!(
        "http.cors_origins",
        Kind::Origins,
        http.cors_origins,
        "Allowed CORS origins, such as https://tools.example.com."
    ),
    setting!(
        "binary.advertise",
        Kind::Endpoint,
        binary.advertise,
        "Host and port where engines reach the main listener. Default: http.bind, with the host of cluster.advertise in place of a wildcard."
    ),
    setting!(
        "binary.local",
        Kind::Flag,
        binary.local,
        "Offer local engines a Unix socket and shared memory. Off by default with http.tls_client_ca, because the socket has no TLS."
    ),
    setting!(
        "binary.socket",
        Kind::Path,
        binary.socket,
        "Path of the Unix socket, for containers that share a volume. Default: a random abstract name."
    ),
    setting!(
        "resp.bind",
        Kind::Address,
        resp.bind,
        "Address of the listener for Redis clients, such as 127.0.0.1:7804; any but loopback requires authentication and TLS. Default: off."
    ),
    setting!(
        "resp.advertise",
        Kind::Address,
        resp.advertise,
        "Address where Redis cluster clients reach this node. Default: resp.bind, with the IP address of cluster.advertise in place of a wildcard. Port 0, the default on loopback in a cluster, opens a second listener for them."
    ),
    setting!(
        "resp.connections_max",
        count(1 << 20),
        resp.connections_max,
        "Most open connections of Redis clients."
    ),
    setting!(
        "admin.bind",
        Kind::Address,
        admin.bind,
        "Address of the admin listener; any but loopback requires authentication and TLS."
    ),
    setting!(
        "admin.tls_cert",
        Kind::Path,
        admin.tls_cert,
        "As http.tls_cert, for the admin listener."
    ),
    setting!(
        "admin.tls_key",
        Kind::Path,
        admin.tls_key,
        "As http.tls_key."
    ),
    setting!(
        "admin.tls_client_ca",
        Kind::Path,
        admin.tls_client_ca,
        "As http.tls_client_ca."
    ),
    setting!("admin.allow", Kind::Networks, admin.allow, "As http.allow."),
    setting!("admin.deny", Kind::Networks, admin.deny, "As http.deny."),
    setting!(
        "admin.trusted_proxies",
        Kind::Networks,
        admin.trusted_proxies,
        "As http.trusted_proxies."
    ),
    setting!(
        "auth.token_file",
        Kind::Path,
        auth.token_file,
        "File of `service token` or `scopes token` lines; see docs/security.md."
    ),
    setting!(
        "auth.user_file",
        Kind::Path,
        auth.user_file,
        "File of `name scopes digest` lines from `ultrakv token user`, for password login."
    ),
    setting!(
        "auth.signer_file",
        Kind::Path,
        auth.signer_file,
        "File of `name scopes secret` lines, for signed requests."
    ),
    setting!(
        "auth.jwt_keys",
        Kind::Text,
        auth.jwt_keys,
        "JWT public keys: a JWKS URL, a JWKS file or a PEM file. Requires jwt_issuer and jwt_audience."
    ),
    setting!(
        "auth.jwt_issuer",
        Kind::Text,
        auth.jwt_issuer,
        "Required `iss` claim."
    ),
    setting!(
        "auth.jwt_audience",
        Kind::Text,
        auth.jwt_audience,
        "Required `aud` claim."
    ),
    setting!(
        "auth.jwt_claim",
        Kind::Text,
        auth.jwt_claim,
        "Claim that lists the scopes. Default: `scope`."
    ),
    setting!(
        "auth.jwt_scopes",
        Kind::Text,
        auth.jwt_scopes,
        "Maps claim values to scopes, such as `editors=bul:write ops=admin:write`."
    ),
    setting!(
        "auth.allow_plain",
        Kind::Flag,
        auth.allow_plain,
        "Take tokens and prompts from other machines in clear. A listener that has TLS then accepts both, unless it has tls_client_ca."
    ),
    setting!(
        "audit.file",
        Kind::Path,
        audit.file,
        "Audit log file (JSON lines). Default: the node's log."
    ),
    bytes!(
        "audit.bytes_max",
        64 << 10,
        BYTES_MAX,
        audit.bytes_max,
        "Size at which the audit log is rotated."
    ),
    setting!(
        "audit.files_max",
        count(1_000),
        audit.files_max,
        "Audit files to keep, including the current one."
    ),
];
