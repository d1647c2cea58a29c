//! The commands that clients send by themselves: `HELLO`, `CLIENT`, `INFO`, `CONFIG GET`, `SELECT` and `PING`.

use bytes::Bytes;
use ultrakv_wire::resp::{Reply, integer};

use super::command::Command;
use super::error::{arity, failed, shown, unknown_subcommand};
use super::keyspace::{checked, is_match};
use super::options::{keyword, number};
use super::session::Session;
use super::{Outcome, Shared};

/// The version of Redis whose replies these are; clients choose their commands by it.
const REDIS_VERSION: &str = "7.2.4";

/// Commands that need neither keys nor the connection.
pub(super) fn stateless(command: &Command) -> Outcome {
    match (command.name, command.arguments()) {
        ("ping", []) => Ok(Reply::Status("PONG")),
        ("ping" | "echo", [text]) => Ok(Reply::Bulk(text.clone())),
        ("select", [index]) if number(index)? == 0 => Ok(Reply::OK),
        ("select", _) => Err(Reply::error("DB index is out of range")),
        ("readonly" | "readwrite", []) => Ok(Reply::OK),
        (name, _) => Err(arity(name)),
    }
}

pub(super) fn config(shared: &Shared, arguments: &[Bytes]) -> Outcome {
    let (subcommand, patterns) = arguments.split_first().ok_or_else(|| arity("config"))?;
    if keyword(subcommand) != "get" {
        return Err(unknown_subcommand("config", subcommand));
    }
    if patterns.is_empty() {
        return Err(arity("config|get"));
    }
    let settings = &shared.state.settings;
    let is_logged = settings.persistence_path().is_some();
    let mut unasked = vec![
        (
            "appendonly",
            Reply::text(if is_logged { "yes" } else { "no" }),
        ),
        ("databases", Reply::text("1")),
        (
            "maxclients",
            Reply::text(settings.resp.connections_max.to_string()),
        ),
        (
            "maxmemory",
            Reply::text(settings.cache.entry_bytes_max.to_string()),
        ),
        ("maxmemory-policy", Reply::text("noeviction")),
        ("save", Reply::text("")),
        ("timeout", Reply::text("0")),
    ];
    let mut fields = Vec::new();
    for pattern in patterns {
        let pattern = checked(pattern)?.to_ascii_lowercase();
        fields.extend(unasked.extract_if(.., |field| is_match(&pattern, field.0.as_bytes())));
    }
    Ok(Reply::Map(fields))
}

pub(super) fn info(shared: &Shared, arguments: &[Bytes]) -> Reply {
    let (version, port) = (env!("CARGO_PKG_VERSION"), shared.address.port());
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nserver_name:ultrakv\r\nultrakv_version:{version}\r\n\
         redis_mode:standalone\r\ntcp_port:{port}"
    );
    let bytes_max = shared.state.settings.cache.entry_bytes_max;
    let memory = format!("maxmemory:{bytes_max}\r\nmaxmemory_policy:noeviction");
    let sections = [
        ("Server", server.as_str()),
        ("Memory", memory.as_str()),
        ("Persistence", "loading:0"),
        ("Replication", "role:master"),
        ("Cluster", "cluster_enabled:1"),
    ];
    let mut texts = Vec::new();
    for (title, fields) in sections {
        let names = ["all", "default", "everything", title];
        let asks = |word: &Bytes| {
            names
                .iter()
                .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
        };
        if arguments.is_empty() || arguments.iter().any(asks) {
            texts.push(format!("# {title}\r\n{fields}\r\n"));
        }
    }
    Reply::Verbatim(texts.join("\r\n"))
}

impl Session<'_> {
    pub(super) async fn hello(&mut self, arguments: &[Bytes]) -> Outcome {
        let is_resp3 = match arguments.first().map(|word| integer(word)) {
            None => self.connection.is_resp3,
            Some(Some(version @ (2 | 3))) => version == 3,
            Some(Some(_)) => {
                return Err(Reply::Error(
                    "NOPROTO unsupported protocol version".to_owned(),
                ));
            }
            Some(None) => {
                return Err(Reply::error(
                    "Protocol version is not an integer or out of range",
                ));
            }
        };
        let (mut login, mut name) = (None, self.name.clone());
        let mut rest = arguments.get(1..).unwrap_or_default();
        while let Some((option, values)) = rest.split_first() {
            rest = match (keyword(option).as_str(), values) {
                ("auth", [user, token, after @ ..]) => {
                    login = Some((user, token));
                    after
                }
                ("setname", [given, after @ ..]) => {
                    name = client_name(given)?;
                    after
                }
                _ => {
                    let text = format!("Syntax error in HELLO option '{}'", shown(option));
                    return Err(Reply::error(text));
                }
            };
        }
        if let Some((user, token)) = login {
            self.authenticate(user, token).await?;
        }
        if self.account.is_none() {
            let text = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
                select the RESP protocol version at the same time";
            return Err(Reply::Error(text.to_owned()));
        }
        (self.name, self.connection.is_resp3) = (name, is_resp3);
        Ok(Reply::Map(vec![
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(if is_resp3 { 3 } else { 2 })),
            ("id", Reply::Integer(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }

    pub(super) fn client(&mut self, arguments: &[Bytes]) -> Outcome {
        let (subcommand, rest) = arguments.split_first().ok_or_else(|| arity("client"))?;
        match (keyword(subcommand).as_str(), rest) {
            ("id", []) => Ok(Reply::Integer(self.id)),
            ("getname", []) => Ok(self.name.clone().map_or(Reply::Null, Reply::Bulk)),
            ("setname", [name]) => {
                self.name = client_name(name)?;
                Ok(Reply::OK)
            }
            ("setinfo", [field, _]) => match keyword(field).as_str() {
                "lib-name" | "lib-ver" => Ok(Reply::OK),
                _ => Err(Reply::error(format!(
                    "Unrecognized option '{}'",
                    shown(field)
                ))),
            },
            ("capa", [_, ..]) => Ok(Reply::OK),
            (name @ ("id" | "getname" | "setname" | "setinfo" | "capa"), _) => {
                Err(arity(&format!("client|{name}")))
            }
            _ => Err(unknown_subcommand("client", subcommand)),
        }
    }
}

/// An empty name removes the name.
fn client_name(name: &[u8]) -> Outcome<Option<Bytes>> {
    if name.is_empty() {
        return Ok(None);
    }
    crate::name::check(name, "name").map_err(failed)?;
    if !name.iter().all(u8::is_ascii_graphic) {
        let text = "Client names cannot contain spaces, newlines or special characters.";
        return Err(Reply::error(text));
    }
    Ok(Some(Bytes::copy_from_slice(name)))
}
