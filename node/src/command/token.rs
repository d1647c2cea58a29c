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

/// The year 10000, which a date cannot be written from.
const WRITABLE_UNIX_MS: u64 = 253_402_300_800_000;

/// A token, without the token.
#[derive(Debug, Serialize, Deserialize)]
struct About {
    id: String,
    name: String,
    scopes: BTreeSet<String>,
    expires_unix_ms: Option<u64>,
    expired: bool,
}

/// A new token.
#[derive(Debug, Serialize, Deserialize)]
struct Made {
    token: String,
    #[serde(flatten)]
    about: About,
    enforced: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Listed {
    tokens: Vec<About>,
}

/// Asks for one of them.
pub(super) async fn run(command: &TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Create(arguments) => create(arguments).await,
        TokenCommand::List(arguments) => {
            let client = client(&arguments.reach)?;
            let listed: Listed = client.get("/v1/tokens").await?.granted()?;
            output::result(arguments.reach.output, &listed, || {
                let rows: Vec<Vec<String>> = listed.tokens.iter().map(row).collect();
                let header = ["name", "id", "scopes", "expires"];
                output::print_records(&header, &rows, usize::MAX)
            })
        }
        TokenCommand::User(arguments) => user(arguments),
        TokenCommand::Revoke(arguments) => {
            let client = client(&arguments.reach)?;
            let path = format!("/v1/tokens/{}", arguments.token);
            let revoked: About = client.delete(&path).await?.granted()?;
            output::result(arguments.reach.output, &revoked, || {
                let About { name, id, .. } = &revoked;
                output::data(&format!("{name} ({id}) is revoked on every node"))
            })
        }
    }
}

async fn create(arguments: &TokenCreateArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let body = json!({
        "name": arguments.name,
        "scopes": arguments.words(),
        "expires_in_seconds": arguments.expires.map(|expires| expires.as_secs()),
    });
    let made: Made = client.post("/v1/tokens", &body).await?.granted()?;
    if !made.enforced {
        output::note("note: this node does not require tokens, because auth.token_file is not set");
    }
    // Alone on its line, so that it can go straight into a file.
    output::result(arguments.reach.output, &made, || output::data(&made.token))
}

/// Needs no node: the line goes into a file that nodes read.
fn user(arguments: &TokenUserArguments) -> Result<(), Failure> {
    let password = if arguments.password_stdin {
        let mut line = String::new();
        std::io::stdin()
            .read_line(&mut line)
            .map_err(|error| Failure::caused("reading the password", &error))?;
        let line = line.trim_start_matches('\u{feff}');
        line.trim_end_matches(['\r', '\n']).to_owned()
    } else {
        let drawn = uuid::Uuid::new_v4().simple().to_string();
        output::note(&format!("password: {drawn}"));
        drawn
    };
    let line =
        users::line(&arguments.name, &arguments.scopes, &password).map_err(|error| Failure {
            status: Status::Usage,
            ..Failure::caused("creating the user line", &error)
        })?;
    output::data(&line)
}

fn row(token: &About) -> Vec<String> {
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
    fn a_token_is_told_with_its_end() {
        let about = |expires_unix_ms, expired| About {
            id: "9f86d081884c7d65".to_owned(),
            name: "ci".to_owned(),
            scopes: ["bul:write", "gamma:read"].map(str::to_owned).into(),
            expires_unix_ms,
            expired,
        };
        let told = |about: &About| row(about).join(" | ");
        let start = "ci | 9f86d081884c7d65 | bul:write gamma:read | ";
        assert_eq!(told(&about(None, false)), format!("{start}never"));
        assert_eq!(
            told(&about(Some(1_000), true)),
            format!("{start}1970-01-01T00:00:01Z (expired)")
        );
        assert_eq!(
            told(&about(Some(u64::MAX), false)),
            format!("{start}in the far future")
        );
    }
}
