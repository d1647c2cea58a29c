//! `ultrakv quota`: sets and shows the services' cache quotas and usage.

use reqwest::Url;
use serde_json::{Value, json};

use super::cluster::client;
use crate::args::{Output, QuotaCommand};
use crate::exit::{Failure, Status};
use crate::{format, output};

const QUOTAS: &str = "/v1/quotas";
const COLUMNS: &[&str] = &["services", "bytes", "of", "tokens", "of", "blocks"];

/// Runs a `quota` subcommand; each prints the quotas and usage of all services.
pub(super) async fn run(command: &QuotaCommand) -> Result<(), Failure> {
    match command {
        QuotaCommand::List(admin) => {
            let report = client(admin)?.get(QUOTAS).await?.into_result()?;
            print(&report, admin.output)
        }
        QuotaCommand::Set(arguments) => {
            let body = json!({
                "bytes_max": arguments.bytes,
                "tokens_max": arguments.tokens,
                "requests_per_minute_max": arguments.requests,
                "pinned_bytes_max": arguments.pinned_bytes,
            });
            let path = path(&arguments.service)?;
            let report = client(&arguments.reach)?
                .put(&path, &body)
                .await?
                .into_result()?;
            print(&report, arguments.reach.output)
        }
        QuotaCommand::Remove(arguments) => {
            let path = path(&arguments.service)?;
            let report = client(&arguments.reach)?
                .delete(&path)
                .await?
                .into_result()?;
            print(&report, arguments.reach.output)
        }
    }
}

/// Returns the path of a service's quota, with the name percent-encoded as one segment.
fn path(service: &str) -> Result<String, Failure> {
    let mut url = Url::parse("http://node").ok();
    let pushed = url.as_mut().and_then(|url| {
        let mut segments = url.path_segments_mut().ok()?;
        segments.extend(QUOTAS.split('/').skip(1)).push(service);
        Some(())
    });
    match (url, pushed) {
        (Some(url), Some(())) => Ok(url.path().to_owned()),
        _ => Err(Failure::new(
            Status::Usage,
            format!("{service}: is not a valid service name"),
        )),
    }
}

fn print(report: &Value, format: Output) -> Result<(), Failure> {
    output::result(format, report, || {
        output::print_number_table(COLUMNS, &rows(report))
    })
}

fn rows(report: &Value) -> Vec<Vec<String>> {
    let services = report.get("services").and_then(Value::as_array);
    let row = |service: &Value| {
        let number = |name: &str| service.get(name).and_then(Value::as_u64);
        let names = service.get("services").and_then(Value::as_array);
        let names = names.into_iter().flatten().filter_map(Value::as_str);
        let used = number("block_bytes").unwrap_or(0) + number("entry_bytes").unwrap_or(0);
        let limit = |limit: Option<String>| limit.unwrap_or_else(|| "-".to_owned());
        let count = |name: &str| number(name).unwrap_or(0).to_string();
        vec![
            names.collect::<Vec<_>>().join(", "),
            format::bytes(used),
            limit(number("bytes_max").map(format::bytes)),
            count("tokens"),
            limit(number("tokens_max").map(|tokens| tokens.to_string())),
            count("blocks"),
        ]
    };
    services.into_iter().flatten().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_is_encoded_as_one_path_segment() {
        let path = |service| path(service).expect("a path");
        assert_eq!(path("gamma-app"), "/v1/quotas/gamma-app");
        assert_eq!(path("a/../b?c"), "/v1/quotas/a%2F..%2Fb%3Fc");
    }

    #[test]
    fn missing_limit_is_shown_as_a_dash() {
        let report = json!({"services": [
            {"services": ["a", "b"], "bytes_max": 2048, "tokens_max": null, "block_bytes": 1000, "entry_bytes": 24, "blocks": 2, "tokens": 32},
        ]});
        assert_eq!(
            rows(&report),
            [["a, b", "1.0 KiB", "2.0 KiB", "32", "-", "2"]]
        );
    }
}
