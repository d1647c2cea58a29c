//! Parses the database's URL. The driver knows neither `sslrootcert` nor every `sslmode`, so these are handled here.

use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use super::DatabaseError;

/// The PostgreSQL server to connect to, and which server certificates to accept.
pub(super) struct Target {
    pub(super) config: Config,
    pub(super) trust: Trust,
}

/// The checks that the database server's certificate must pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Trust {
    /// Any certificate is accepted: the connection is encrypted, but the server is not authenticated.
    Any,
    /// The certificate must be signed by a CA in this file; its host name is not checked.
    Signed(PathBuf),
    /// The certificate must match the host name, and be signed by a CA in this file, or by a system CA if there is no file.
    Named(Option<PathBuf>),
}

impl Target {
    pub(super) fn parse(url: &str) -> Result<Self, DatabaseError> {
        // The driver ends the password at the first `@`, and would take the rest of it for a host.
        let refused = DatabaseError::Url;
        if url.matches('@').count() > 1 {
            return Err(refused("write `@` in a user name or password as %40"));
        }
        let (credentials, rest) = url.split_at(url.find('@').unwrap_or(0));
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut mode = None;
        let mut authority = None;
        let mut others = Vec::new();
        for option in query.split('&').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                Some(("ssl", "true")) => mode = Some("require"),
                // `ssl` is asyncpg's name for it.
                Some(("sslmode" | "ssl", value)) => mode = Some(value),
                Some(("sslrootcert", value)) => authority = Some(value),
                // The driver has no GSSAPI, always uses UTF-8, and always sends the host name.
                Some(("gssencmode", "disable" | "prefer") | ("client_encoding" | "sslsni", _)) => {}
                Some(("keepalives_count", count)) => {
                    others.push(format!("keepalives_retries={count}"))
                }
                Some((key @ "target_session_attrs", "primary")) => {
                    others.push(format!("{key}=read-write"))
                }
                _ => others.push(option.to_owned()),
            }
        }
        let url = format!("{credentials}{address}?{}", others.join("&"));
        // The driver's error may quote a part of the URL.
        let mut config: Config = url.parse().map_err(|_quotes| {
            refused("it is malformed, or has an unsupported option such as sslcert")
        })?;
        let (mode, trust) = security(mode, authority)?;
        config.ssl_mode(mode);
        if config.get_application_name().is_none() {
            config.application_name("ultrakv");
        }
        Ok(Self { config, trust })
    }
}

/// Maps a PostgreSQL URL's `sslmode` and `sslrootcert` to the TLS mode and the checks of the server's certificate.
fn security(
    mode: Option<&str>,
    authority: Option<&str>,
) -> Result<(SslMode, Trust), DatabaseError> {
    let refused = |reason| Err(DatabaseError::Url(reason));
    if authority == Some("system") {
        return match mode {
            None | Some("verify-full") => Ok((SslMode::Require, Trust::Named(None))),
            Some(_) => refused("sslrootcert=system needs sslmode=verify-full"),
        };
    }
    let file = authority.map(|path| percent_decode_str(path).decode_utf8_lossy().into_owned());
    let file = file.map(PathBuf::from);
    let signed = file.clone().map_or(Trust::Any, Trust::Signed);
    match mode.unwrap_or("prefer") {
        "disable" => Ok((SslMode::Disable, Trust::Any)),
        "allow" | "prefer" => Ok((SslMode::Prefer, signed)),
        "verify-ca" if file.is_none() => refused("sslmode=verify-ca needs sslrootcert"),
        "require" | "verify-ca" => Ok((SslMode::Require, signed)),
        "verify-full" => Ok((SslMode::Require, Trust::Named(file))),
        _ => refused("sslmode must be disable, allow, prefer, require, verify-ca or verify-full"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_options_are_taken_from_the_query() {
        let url =
            "postgresql://u:a?b@db/app?sslmode=verify-full&connect_timeout=3&sslrootcert=%2Fca.pem";
        let target = Target::parse(url).expect("a valid URL");
        assert_eq!(target.config.get_password(), Some("a?b".as_bytes()));
        assert_eq!(target.config.get_dbname(), Some("app"));
        assert_eq!(target.config.get_ssl_mode(), SslMode::Require);
        assert_eq!(target.trust, Trust::Named(Some("/ca.pem".into())));
        let plain = Target::parse("postgresql://db").expect("a valid URL");
        assert_eq!(plain.config.get_ssl_mode(), SslMode::Prefer);
    }

    #[test]
    fn options_of_libpq_are_translated() {
        let url = "postgresql://db?ssl=true&gssencmode=disable&client_encoding=utf8&sslsni=1&keepalives_count=4&target_session_attrs=primary";
        let config = Target::parse(url).expect("a valid URL").config;
        assert_eq!(config.get_ssl_mode(), SslMode::Require);
        assert_eq!(config.get_keepalives_retries(), Some(4));
        assert!(Target::parse("postgresql://db?gssencmode=require").is_err());
    }

    #[test]
    fn a_refusal_does_not_quote_the_url() {
        for url in [
            "postgresql://u:a@hunter2@db",
            "postgresql://u:hunter2@db:PORT/app",
            "postgresql://db?password=a&hunter2=b",
            "postgresql://db?sslmode=hunter2",
            "postgresql://db?sslmode=verify-ca",
            "postgresql://db?sslmode=require&sslrootcert=system",
            "postgresql://db?sslcert=client.pem",
        ] {
            let error = Target::parse(url).err().expect(url);
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{url}");
        }
    }
}
