//! The commands that client libraries send automatically: `HELLO`, `CLIENT`, `CONFIG`, `SELECT` and `PING`.

use bytes::Bytes;
use ultrakv_wire::resp::integer;

use super::command::Command;
use super::error::{arity, failed, shown, unknown_subcommand, unsupported};
use super::keyspace::{checked, is_match};
use super::options::{database, keyword};
use super::policy::{self, POLICY, Policy};
use super::session::Session;
use super::snapshot::Snapshot;
use super::{Outcome, Reply, Scope};
use crate::store::DATABASES;

/// The Redis version that is reported; clients choose their commands by it.
pub(super) const REDIS_VERSION: &str = "7.2.4";

/// Runs a command that has no keys, inside a transaction or a script.
pub(super) fn on_snapshot(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    stateless(command, &mut snapshot.database, snapshot.now_us)
}

pub(super) fn stateless(command: &Command, selected: &mut u8, now_us: u64) -> Outcome {
    match (command.name, command.arguments()) {
        ("ping", []) => Ok(Reply::Status("PONG")),
        ("ping" | "echo", [text]) => Ok(Reply::Bulk(text.clone())),
        ("select", [index]) => {
            *selected = database(index)?;
            Ok(Reply::OK)
        }
        ("time", []) => {
            let parts = [now_us / 1_000_000, now_us % 1_000_000];
            Ok(Reply::Array(
                parts.map(|it| Reply::text(it.to_string())).into(),
            ))
        }
        ("readonly" | "readwrite" | "unwatch", []) => Ok(Reply::OK),
        (name, _) => Err(arity(name)),
    }
}

pub(super) fn is_config_set(command: &Command) -> bool {
    command.name == "config"
        && command
            .arguments()
            .first()
            .is_some_and(|it| keyword(it) == "set")
}

/// Runs `CONFIG SET`, whose only option applies to the caller's service.
pub(super) async fn config_set(scope: &Scope<'_>, command: &Command) -> Outcome {
    let value = match command.arguments() {
        [_, name, value] if keyword(name) == POLICY && !scope.service.has_blocks => value,
        _ => {
            return Err(unsupported(
                "config set",
                "for anything but the maxmemory-policy of entries",
            ));
        }
    };
    let Some(policy) = Policy::named(value) else {
        let names = Policy::ALL.map(Policy::name).join(", ");
        return Err(Reply::error(format!(
            "CONFIG SET failed - {POLICY} must be one of: {names}"
        )));
    };
    let set = policy::set(scope, policy).await;
    set.map(|()| Reply::OK).map_err(failed)
}

pub(super) fn config(scope: &Scope<'_>, arguments: &[Bytes]) -> Outcome {
    let (subcommand, patterns) = arguments.split_first().ok_or_else(|| arity("config"))?;
    if keyword(subcommand) != "get" {
        return Err(unknown_subcommand("config", subcommand));
    }
    if patterns.is_empty() {
        return Err(arity("config|get"));
    }
    let settings = &scope.state.settings;
    let is_logged = scope.state.cluster.admin().has_entry_log();
    let mut remaining = vec![
        (
            "appendonly",
            Reply::text(if is_logged { "yes" } else { "no" }),
        ),
        ("databases", Reply::text(DATABASES.to_string())),
        (
            "maxclients",
            Reply::text(settings.resp.connections_max.to_string()),
        ),
        (
            "maxmemory",
            Reply::text(settings.cache.entry_bytes_max.to_string()),
        ),
        (POLICY, Reply::text(scope.policy.name())),
        ("save", Reply::text("")),
        ("timeout", Reply::text("0")),
    ];
    let mut fields = Vec::new();
    for pattern in patterns {
        let pattern = checked(pattern)?.to_ascii_lowercase();
        fields.extend(remaining.extract_if(.., |field| is_match(&pattern, field.0.as_bytes())));
    }
    Ok(Reply::fields(fields))
}

impl Session<'_> {
    pub(super) async fn hello(&mut self, arguments: &[Bytes]) -> Outcome {
        let is_resp3 = match arguments.first().map(|arg| integer(arg)) {
            None => self.connection.is_resp3,
            Some(Some(version @ (2 | 3))) => version == 3,
            Some(Some(_)) => {
                return Err(Reply::error_line("NOPROTO unsupported protocol version"));
            }
            Some(None) => {
                return Err(Reply::error(
                    "Protocol version is not an integer or out of range",
                ));
            }
        };
        let mut login = None;
        let mut name = self.name.clone();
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
            return Err(Reply::error_line(text));
        }
        self.name = name;
        self.connection.is_resp3 = is_resp3;
        Ok(Reply::fields(vec![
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

/// Validates a client name. An empty name clears the current one.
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
