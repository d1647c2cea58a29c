//! `ultrakv token`: manages cluster-wide tokens and generates lines for the user file.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_gateway::auth::users;

use super::cluster::client;
use crate::args::{TokenCommand, TokenCreateArguments, TokenUserArguments};
use crate::exit::{Failure, Status};
use crate::output;

/// The start of the year 10000, from which on a date cannot be formatted.
const WRITABLE_UNIX_MS: u64 = 253_402_300_800_000;

/// A token's metadata, without the secret.
#[derive(Debug, Serialize, Deserialize)]
struct TokenInfo {
    id: String,
    name: String,
    scopes: BTreeSet<String>,
    expires_unix_ms: Option<u64>,
    expired: bool,
}

/// A new token.
#[derive(Debug, Serialize, Deserialize)]
struct CreatedToken {
    token: String,
    #[serde(flatten)]
    about: TokenInfo,
    enforced: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct TokenList {
    tokens: Vec<TokenInfo>,
}

/// Runs a `token` subcommand.
pub(super) async fn run(command: &TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Create(arguments) => create(arguments).await,
        TokenCommand::List(admin) => {
            let client = client(admin)?;
            let listed: TokenList = client.get("/v1/tokens").await?.into_result()?;
            output::result(admin.output, &listed, || {
                let rows: Vec<Vec<String>> = listed.tokens.iter().map(row).collect();
                let header = ["name", "id", "scopes", "expires"];
                output::print_records(&header, &rows, usize::MAX)
            })
        }
        TokenCommand::User(arguments) => user(arguments),
        TokenCommand::Revoke(arguments) => {
            let client = client(&arguments.reach)?;
            let path = format!("/v1/tokens/{}", arguments.token);
            let revoked: TokenInfo = client.delete(&path).await?.into_result()?;
            output::result(arguments.reach.output, &revoked, || {
                let TokenInfo { name, id, .. } = &revoked;
                output::data(&format!("{name} ({id}) is revoked on every node"))
            })
        }
    }
}

async fn create(arguments: &TokenCreateArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let body = json!({
        "name": arguments.name,
        "scopes": arguments.scopes_and_quotas(),
        "expires_in_seconds": arguments.expires.map(|expires| expires.as_secs()),
    });
    let created: CreatedToken = client.post("/v1/tokens", &body).await?.into_result()?;
    if !created.enforced {
        output::message(
            "note: this node does not require tokens, because auth.token_file is not set",
        );
    }
    // Alone on its line, so that it can go straight into a file.
    output::result(arguments.reach.output, &created, || {
        output::data(&created.token)
    })
}

/// Prints a line for the user file. Needs no running node.
fn user(arguments: &TokenUserArguments) -> Result<(), Failure> {
    let password = if arguments.password_stdin {
        let mut line = String::new();
        std::io::stdin()
            .read_line(&mut line)
            .map_err(|error| Failure::caused("reading the password", &error))?;
        let line = line.trim_start_matches('\u{feff}');
        line.trim_end_matches(['\r', '\n']).to_owned()
    } else {
        let generated = uuid::Uuid::new_v4().simple().to_string();
        output::message(&format!("password: {generated}"));
        generated
    };
    let line =
        users::line(&arguments.name, &arguments.scopes, &password).map_err(|error| Failure {
            status: Status::Usage,
            ..Failure::caused("creating the user line", &error)
        })?;
    output::data(&line)
}

fn row(token: &TokenInfo) -> Vec<String> {
    let scopes: Vec<&str> = token.scopes.iter().map(String::as_str).collect();
    let ends = token.expires_unix_ms.map_or_else(
        || "never".to_owned(),
        |ends_ms| {
            if ends_ms >= WRITABLE_UNIX_MS {
                return "in the far future".to_owned();
            }
            let at = UNIX_EPOCH + Duration::from_millis(ends_ms);
            let over = if token.expired { " (expired)" } else { "" };
            format!("{}{over}", humantime::format_rfc3339_seconds(at))
        },
    );
    vec![token.name.clone(), token.id.clone(), scopes.join(" "), ends]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_listed_with_its_expiry() {
        let info = |expires_unix_ms, expired| TokenInfo {
            id: "9f86d081884c7d65".to_owned(),
            name: "ci".to_owned(),
            scopes: ["bul:write", "gamma:read"].map(str::to_owned).into(),
            expires_unix_ms,
            expired,
        };
        let line = |info: &TokenInfo| row(info).join(" | ");
        let start = "ci | 9f86d081884c7d65 | bul:write gamma:read | ";
        assert_eq!(line(&info(None, false)), format!("{start}never"));
        assert_eq!(
            line(&info(Some(1_000), true)),
            format!("{start}1970-01-01T00:00:01Z (expired)")
        );
        assert_eq!(
            line(&info(Some(u64::MAX), false)),
            format!("{start}in the far future")
        );
    }
}
