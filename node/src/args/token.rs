//! Arguments of `ultrakv token`.

use std::time::Duration;

use clap::{Args, Subcommand};
use ultrakv_config::{Rate, RateError};
use ultrakv_gateway::auth::{Measure, Quota, ScopeItem};

use super::AdminArguments;

/// `ultrakv token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    Create(TokenCreateArguments),
    /// List the cluster's tokens: names, scopes and expiry times.
    List(AdminArguments),
    /// Print a line for `auth.user_file` that lets a user log in with a password.
    User(TokenUserArguments),
    /// Revoke a token, and wait until no node accepts it.
    Revoke(TokenRevokeArguments),
}

/// `ultrakv token create`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv token create ci --scope bul:write --expires 30d
  ultrakv token create dashboards --scope '*:read' --requests 60/minute --requests 5000/day
  ultrakv token create partner --scope gamma_app:write --tokens 200000/day --bytes 1GiB/day
  ultrakv token create prometheus --scope admin:read > prometheus.token

A scope is SERVICE:read or SERVICE:write, and write includes read. `*` means every service except
admin, which covers the admin listener. Quotas are cluster-wide, and all of them apply. In files and
JWTs, write them as scopes: rate:60/minute, rate:200000tokens/day, rate:1GiB/day.

Only the token goes to stdout. To create the first one, authenticate with a token from the node's
auth.token_file.")]
pub(crate) struct TokenCreateArguments {
    /// The token's name: letters, digits, `.`, `-` and `_`.
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// A scope to grant; may be repeated.
    #[arg(
        long = "scope",
        value_name = "SERVICE:VERB",
        required = true,
        value_delimiter = ','
    )]
    pub(crate) scopes: Vec<String>,
    /// Rate limit, such as 60/minute, that overrides those of listeners and services; may be repeated.
    #[arg(long, value_name = "N/TIME")]
    pub(crate) requests: Vec<Rate>,
    /// Quota of computed tokens, such as 200000/day; cached tokens are free. May be repeated.
    #[arg(long, value_name = "N/TIME")]
    pub(crate) tokens: Vec<Rate>,
    /// Quota of request and response bytes, such as `1GiB/day`; may be repeated.
    #[arg(long, value_name = "SIZE/TIME", value_parser = size)]
    pub(crate) bytes: Vec<Quota>,
    /// Lifetime, such as 12h or 30d. Default: no expiry.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) expires: Option<Duration>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// Parses a byte quota, such as `1GiB/day`.
fn size(text: &str) -> Result<Quota, String> {
    let quota: Quota = text.parse().map_err(|error: RateError| error.to_string())?;
    match quota.measure {
        Measure::Kibibytes => Ok(quota),
        Measure::Requests | Measure::Tokens => Err("needs a unit, as in 1GiB/day".to_owned()),
    }
}

impl TokenCreateArguments {
    /// Returns the token's scopes and quotas, all in scope syntax.
    pub(crate) fn scopes_and_quotas(&self) -> Vec<String> {
        let requests = self.requests.iter().copied().map(Quota::from);
        let tokens = self.tokens.iter().map(|rate| Quota {
            measure: Measure::Tokens,
            rate: *rate,
        });
        let quotas = requests.chain(tokens).chain(self.bytes.iter().copied());
        let quotas = quotas.map(|quota| ScopeItem::Quota(quota).to_string());
        self.scopes.iter().cloned().chain(quotas).collect()
    }
}

/// `ultrakv token user`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv token user ana --scope bul:write >> users            print a random password on stderr
  ultrakv token user ana --scope bul:write --password-stdin < password >> users

A user in the file gets a one-hour token from POST /api/v1/auth/login. The file holds an Argon2
digest, not the password. Nodes reload it when it changes.")]
pub(crate) struct TokenUserArguments {
    /// The name to sign in with: letters, digits, `.`, `-`, `_` and `@`.
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// A scope to grant; may be repeated.
    #[arg(
        long = "scope",
        value_name = "SERVICE:VERB",
        required = true,
        value_delimiter = ','
    )]
    pub(crate) scopes: Vec<String>,
    /// Read the password from the first line of stdin.
    #[arg(long)]
    pub(crate) password_stdin: bool,
}

/// `ultrakv token revoke`.
#[derive(Debug, Args)]
pub(crate) struct TokenRevokeArguments {
    /// The token's name, or its id if the name is ambiguous.
    #[arg(value_name = "TOKEN")]
    pub(crate) token: String,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Arguments, Command};

    #[test]
    fn token_create_parses_scopes_and_quotas() {
        let parse = |line: &str| {
            let args = ["ultrakv", "token"].into_iter().chain(line.split(' '));
            Arguments::try_parse_from(args).map(|arguments| arguments.command)
        };
        let made = parse("create ci --scope bul:write,gamma:read --scope admin:read --expires 30d");
        let Ok(Command::Token(TokenCommand::Create(create))) = made else {
            panic!("a token")
        };
        assert_eq!(create.scopes, ["bul:write", "gamma:read", "admin:read"]);
        assert_eq!(create.expires, Some(Duration::from_secs(30 * 86_400)));
        assert!(parse("create ci").is_err(), "a token without scopes");
        let quotas = "--requests 60/minute --tokens 200000/day --bytes 1GiB/day --bytes 9MiB/hour";
        let made = parse(&format!("create ci --scope bul:write {quotas}"));
        let Ok(Command::Token(TokenCommand::Create(create))) = made else {
            panic!("a token")
        };
        assert_eq!(
            create.scopes_and_quotas(),
            [
                "bul:write",
                "rate:60/1m",
                "rate:200000tokens/1day",
                "rate:1GiB/1day",
                "rate:9MiB/1h"
            ]
        );
        for wrong in ["--tokens 5", "--bytes 5/day", "--bytes 5tokens/day"] {
            assert!(parse(&format!("create ci --scope bul:write {wrong}")).is_err());
        }
        assert!(parse("revoke ci").is_ok());
        assert!(parse("revoke").is_err());
    }
}
