//! Environment variables of the original system that are not just a file key in upper case.
//!
//! The original template covers a whole deployment, including Redis, mail and other services. Variables for features that
//! this node lacks are accepted with a warning.

use std::time::Duration;

use super::{DATABASE_URL, Key, Meaning, alias, always, backup, not_yet};
use crate::value::{Kind, Value};

/// The original system's environment variables, each paired with the configuration key that it sets.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("KV_CACHE_STRATEGY", "kv_cache.cache_strategy"),
    ("KV_CACHE_MODE", "kv_cache.cache_mode"),
    ("KV_CACHE_COMPRESSION", "kv_cache.use_compression"),
    ("KV_CACHE_SIZE", "kv_cache.cache_size"),
    ("ULTRAKV_PRESET", "preset"),
    ("CORS_ORIGINS", "http.cors_origins"),
    ("DATABASE_URL", DATABASE_URL),
];

const NO_LABEL: &str =
    "it only labels the deployment and has no effect (node.name sets the node's name)";
const OWN_KEY: &str = "sessions are signed with a key that the cluster generates";
const SIGNERS: &str = "each signer has its own secret, in auth.signer_file";
const ONE_HOUR: &str = "a token from /api/v1/auth/login is valid for one hour";
const KEY_DECIDES: &str = "a JWT is verified with the algorithm of its key";
const NO_POOL: &str = "each node uses one database connection";
const NO_ECHO: &str = "statements are not logged; use the server's log_statement";
const NO_REDIS: &str = "Redis is not used; the node holds all state";
const NO_EXTERNAL_SERVICES: &str =
    "these services are built in; configure external ones under outbound.targets";
const NO_REMOTE_MODEL: &str =
    "list remote model servers in model.servers, each with its own token file";
const NO_GRAFANA: &str =
    "a node does not run Grafana; the `grafana` profile of docker-compose.yml does";
const NO_PROMETHEUS_PORT: &str = "metrics are served on the admin listener (admin.bind)";
const NO_UPLOAD: &str = "there are no file uploads; limits.body_bytes_max limits request bodies";
const NO_COOKIES: &str = "cookies are not used; web pages send their token in a header";
const NO_MAIL: &str = "no mail is sent";

/// Defines a secret variable of the original system whose feature is not implemented.
const fn secret(path: &'static str, instead: &'static str) -> Key {
    let key = not_yet(path, Kind::Text, instead);
    Key {
        secret: true,
        ..key
    }
}

/// The value type of a count without bounds.
const COUNT: Kind = Kind::Count {
    min: 0,
    max: u64::MAX,
};

/// The original system's variables that have no file key.
pub(super) const KEYS: &[Key] = &[
    not_yet("APP_NAME", Kind::Text, NO_LABEL),
    not_yet("APP_VERSION", Kind::Text, NO_LABEL),
    not_yet("ENVIRONMENT", Kind::Text, NO_LABEL),
    Key {
        path: "DEBUG",
        kind: Kind::Flag,
        doc: "From the original system; use LOG_LEVEL=debug instead.",
        meaning: Meaning::NotYet {
            instead: "set LOG_LEVEL=debug for verbose logs",
        },
        secret: false,
    },
    Key {
        path: "LOG_LEVEL",
        kind: Kind::Choice(&[
            "trace", "debug", "info", "warning", "warn", "error", "critical",
        ]),
        doc: "Alias of log.level.",
        meaning: Meaning::Alias {
            of: "log.level",
            convert: |value| match value {
                Value::Text(text) if text == "warning" => Value::Text("warn".to_owned()),
                Value::Text(text) if text == "critical" => Value::Text("error".to_owned()),
                value => value,
            },
        },
        secret: false,
    },
    alias(
        "HOST",
        Kind::Host,
        "http.bind",
        "The address part of http.bind.",
    ),
    Key {
        path: "PORT",
        kind: Kind::Count {
            min: 0,
            max: 65_535,
        },
        doc: "The port part of http.bind.",
        meaning: Meaning::Alias {
            of: "http.bind",
            convert: |value| value,
        },
        secret: false,
    },
    secret("SECRET_KEY", OWN_KEY),
    secret("HMAC_SECRET", SIGNERS),
    not_yet("ACCESS_TOKEN_EXPIRE_MINUTES", COUNT, ONE_HOUR),
    not_yet("ALGORITHM", Kind::Text, KEY_DECIDES),
    not_yet("DATABASE_ECHO", Kind::Flag, NO_ECHO),
    not_yet("DATABASE_POOL_SIZE", COUNT, NO_POOL),
    not_yet("DATABASE_MAX_OVERFLOW", COUNT, NO_POOL),
    secret("REDIS_URL", NO_REDIS),
    not_yet("REDIS_ENABLED", Kind::Flag, NO_REDIS),
    not_yet(
        "REDIS_TTL",
        COUNT,
        "process.response_ttl sets how long responses are cached",
    ),
    not_yet(
        "INTEGRATION_SYSTEM_ENDPOINT",
        Kind::Text,
        NO_EXTERNAL_SERVICES,
    ),
    not_yet(
        "CONTENT_REDUNDANCY_ENDPOINT",
        Kind::Text,
        NO_EXTERNAL_SERVICES,
    ),
    not_yet("BUL_ENDPOINT", Kind::Text, NO_EXTERNAL_SERVICES),
    not_yet("GAMMA_APP_ENDPOINT", Kind::Text, NO_EXTERNAL_SERVICES),
    not_yet("BUSINESS_AGENTS_ENDPOINT", Kind::Text, NO_EXTERNAL_SERVICES),
    not_yet("EXPORT_IA_ENDPOINT", Kind::Text, NO_EXTERNAL_SERVICES),
    secret("OPENAI_API_KEY", NO_REMOTE_MODEL),
    secret("ANTHROPIC_API_KEY", NO_REMOTE_MODEL),
    secret("OPENROUTER_API_KEY", NO_REMOTE_MODEL),
    secret("HUGGINGFACE_API_KEY", NO_REMOTE_MODEL),
    alias(
        "RATE_LIMIT_ENABLED",
        Kind::Flag,
        "limits.rates",
        "Alias of limits.rates.",
    ),
    alias(
        "RATE_LIMIT_REQUESTS",
        Kind::Count {
            min: 1,
            max: 1 << 31,
        },
        "limits.service_rate",
        "The request count of limits.service_rate.",
    ),
    Key {
        path: "RATE_LIMIT_WINDOW",
        kind: Kind::Count {
            min: 1,
            max: 86_400,
        },
        doc: "The window of limits.service_rate, in seconds.",
        meaning: Meaning::Alias {
            of: "limits.service_rate",
            convert: |value| match value {
                Value::Count(seconds) => Value::Time(Duration::from_secs(seconds)),
                value => value,
            },
        },
        secret: false,
    },
    always("PROMETHEUS_ENABLED", "true", "/metrics is always served"),
    not_yet("PROMETHEUS_PORT", COUNT, NO_PROMETHEUS_PORT),
    not_yet("GRAFANA_ENABLED", Kind::Flag, NO_GRAFANA),
    not_yet("GRAFANA_PORT", COUNT, NO_GRAFANA),
    not_yet("MAX_FILE_SIZE", COUNT, NO_UPLOAD),
    not_yet("ALLOWED_FILE_TYPES", Kind::Text, NO_UPLOAD),
    not_yet("CORS_CREDENTIALS", Kind::Flag, NO_COOKIES),
    not_yet("SMTP_HOST", Kind::Text, NO_MAIL),
    not_yet("SMTP_PORT", COUNT, NO_MAIL),
    not_yet("SMTP_USER", Kind::Text, NO_MAIL),
    secret("SMTP_PASSWORD", NO_MAIL),
    not_yet("EMAIL_FROM", Kind::Text, NO_MAIL),
    alias(
        "BACKUP_ENABLED",
        Kind::Flag,
        "backup.enabled",
        "Alias of backup.enabled.",
    ),
    Key {
        path: "BACKUP_INTERVAL_HOURS",
        kind: COUNT,
        doc: "backup.interval, in hours.",
        meaning: Meaning::Alias {
            of: "backup.interval",
            convert: |value| backup::hours(value, 1),
        },
        secret: false,
    },
    Key {
        path: "BACKUP_RETENTION_DAYS",
        kind: COUNT,
        doc: "backup.retention, in days.",
        meaning: Meaning::Alias {
            of: "backup.retention",
            convert: |value| backup::hours(value, 24),
        },
        secret: false,
    },
];
