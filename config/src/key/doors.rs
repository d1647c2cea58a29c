//! The settings of sections `http`, `binary`, `admin`, `auth` and `audit`: where doors listen, who may come in, what is written down of it.

use super::ours::{BYTES_MAX, bytes, count, setting};
use super::{Key, Meaning};
use crate::plain::{ByteCount, Plain};
use crate::value::{Kind, Value};

/// Every setting of these sections.
pub(super) const KEYS: &[Key] = &[
    setting!(
        "http.bind",
        Kind::Address,
        http.bind,
        "Where the main HTTP door listens; away from this machine callers must prove who they are; see docs/security.md."
    ),
    setting!(
        "http.tls_cert",
        Kind::Path,
        http.tls_cert,
        "The certificate that the door shows, with its chain, in PEM; plain HTTP without it. Read again when it changes."
    ),
    setting!(
        "http.tls_key",
        Kind::Path,
        http.tls_key,
        "The certificate's key, in PEM."
    ),
    setting!(
        "http.tls_client_ca",
        Kind::Path,
        http.tls_client_ca,
        "Authorities, in PEM, of which every client must show a certificate, besides its token; none is asked for without it."
    ),
    setting!(
        "http.allow",
        Kind::Networks,
        http.allow,
        "Networks that the main HTTP door answers, such as 10.0.0.0/8; every network without it."
    ),
    setting!(
        "http.deny",
        Kind::Networks,
        http.deny,
        "Networks that the main HTTP door never answers."
    ),
    setting!(
        "http.trusted_proxies",
        Kind::Networks,
        http.trusted_proxies,
        "Proxies whose x-forwarded-for is believed; nobody's is without it."
    ),
    setting!(
        "http.cors_origins",
        Kind::Origins,
        http.cors_origins,
        "Web pages of other sites that may call, such as https://tools.example.com."
    ),
    setting!(
        "binary.advertise",
        Kind::Endpoint,
        binary.advertise,
        "The host and port by which engines reach this node's HTTP listener. Default: http.bind, with the host of cluster.advertise in place of a wildcard."
    ),
    setting!(
        "binary.local",
        Kind::Flag,
        binary.local,
        "Whether engines on this machine may use a Unix socket and shared memory. Off by default if http.tls_client_ca is set, because the socket has no TLS."
    ),
    setting!(
        "binary.socket",
        Kind::Path,
        binary.socket,
        "The path of that socket, for containers that share a volume. Default: a random name in the abstract namespace."
    ),
    setting!(
        "admin.bind",
        Kind::Address,
        admin.bind,
        "Where the admin door listens; away from this machine callers must prove who they are; see docs/security.md."
    ),
    setting!(
        "admin.tls_cert",
        Kind::Path,
        admin.tls_cert,
        "The certificate that the door shows, with its chain, in PEM; plain HTTP without it. Read again when it changes."
    ),
    setting!(
        "admin.tls_key",
        Kind::Path,
        admin.tls_key,
        "The certificate's key, in PEM."
    ),
    setting!(
        "admin.tls_client_ca",
        Kind::Path,
        admin.tls_client_ca,
        "Authorities, in PEM, of which every client must show a certificate, besides its token; none is asked for without it."
    ),
    setting!(
        "admin.allow",
        Kind::Networks,
        admin.allow,
        "Networks that the admin door answers, such as 10.0.0.0/8; every network without it."
    ),
    setting!(
        "admin.deny",
        Kind::Networks,
        admin.deny,
        "Networks that the admin door never answers."
    ),
    setting!(
        "admin.trusted_proxies",
        Kind::Networks,
        admin.trusted_proxies,
        "Proxies whose x-forwarded-for is believed; nobody's is without it."
    ),
    setting!(
        "auth.token_file",
        Kind::Path,
        auth.token_file,
        "Lines of `service token`, or `scopes token`: who may come in with a token; see docs/security.md."
    ),
    setting!(
        "auth.user_file",
        Kind::Path,
        auth.user_file,
        "Lines of `name scopes digest` that `ultrakv token user` makes: who may sign in at /api/v1/auth/login."
    ),
    setting!(
        "auth.signer_file",
        Kind::Path,
        auth.signer_file,
        "Lines of `name scopes secret`: who may sign requests; see docs/security.md."
    ),
    setting!(
        "auth.jwt_keys",
        Kind::Text,
        auth.jwt_keys,
        "The public keys that an identity provider signs tokens with: its jwks_uri, or a file with a JWK set or a key in PEM; needs jwt_issuer and jwt_audience."
    ),
    setting!(
        "auth.jwt_issuer",
        Kind::Text,
        auth.jwt_issuer,
        "The claim `iss` that a signed token must have."
    ),
    setting!(
        "auth.jwt_audience",
        Kind::Text,
        auth.jwt_audience,
        "The claim `aud` that a signed token must have."
    ),
    setting!(
        "auth.jwt_claim",
        Kind::Text,
        auth.jwt_claim,
        "The claim that lists a signed token's scopes, such as `realm_access.roles`; `scope` without it."
    ),
    setting!(
        "auth.jwt_scopes",
        Kind::Text,
        auth.jwt_scopes,
        "What other words in that claim mean, such as `editors=bul:write ops=admin:write`."
    ),
    setting!(
        "audit.file",
        Kind::Path,
        audit.file,
        "Where refusals, sign-ins and changes are written, a JSON object a line; into the log without it."
    ),
    bytes!(
        "audit.bytes_max",
        64 << 10,
        BYTES_MAX,
        audit.bytes_max,
        "The size at which the audit log is put aside."
    ),
    setting!(
        "audit.files_max",
        count(1_000),
        audit.files_max,
        "Audit logs that are kept, the present one among them."
    ),
];
