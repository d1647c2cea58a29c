//! `ultrakv health`: checks a node's health or, with `--ready`, its readiness.

use crate::args::{ClientArguments, HealthArguments};
use crate::client::{NodeClient, read_token};
use crate::exit::{Failure, Status};
use crate::output;

/// Queries the node and prints the result.
pub(super) async fn run(arguments: &HealthArguments) -> Result<(), Failure> {
    let (base, flag, path) = if arguments.ready {
        (&arguments.admin_url, "--admin-url", "/readyz?verbose")
    } else {
        (&arguments.client.url, "--url", "/api/v1/kv-cache/health")
    };
    let token_file = arguments.client.token_file.as_deref();
    let token = token_file.map(|path| read_token(path, None)).transpose()?;
    let ClientArguments { timeout, trust, .. } = &arguments.client;
    let client = NodeClient::new(base, flag, token, *timeout, trust)?;
    let response = client.get(path).await?;
    let status = response
        .body
        .get("status")
        .and_then(serde_json::Value::as_str)
        .unwrap_or("unknown");
    output::result(arguments.client.output, &response.body, || {
        output::print_text_table(&rows(status, &response.body))
    })?;
    if response.status.is_success() {
        return Ok(());
    }
    Err(Failure::new(
        Status::Unhealthy,
        format!("{base}{path} returned {}: {status}", response.status),
    ))
}

/// Returns the table rows of a health response: its status, components, metrics, checks and warnings.
fn rows(status: &str, body: &serde_json::Value) -> Vec<Vec<String>> {
    let mut rows = vec![vec!["status".to_owned(), status.to_owned()]];
    for part in ["components", "metrics"] {
        let fields = body.get(part).and_then(serde_json::Value::as_object);
        for (name, value) in fields.into_iter().flatten() {
            rows.push(vec![name.clone(), plain(value)]);
        }
    }
    let checks = body.get("checks").and_then(serde_json::Value::as_array);
    for check in checks.into_iter().flatten() {
        let name = check.get("name").map_or_else(String::new, plain);
        let ok = check
            .get("ok")
            .and_then(serde_json::Value::as_bool)
            .unwrap_or(false);
        let detail = check.get("detail").map_or_else(String::new, plain);
        rows.push(vec![
            name,
            if ok { "ok" } else { "not ok" }.to_owned(),
            detail,
        ]);
    }
    let warnings = body.get("warnings").and_then(serde_json::Value::as_array);
    for warning in warnings.into_iter().flatten() {
        let field = |name: &str| warning.get(name).map_or_else(String::new, plain);
        rows.push(vec![field("key"), "warning".to_owned(), field("message")]);
    }
    rows
}

fn plain(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Object(fields) => fields
            .get("status")
            .map_or_else(|| value.to_string(), plain),
        value => value.to_string(),
    }
}
