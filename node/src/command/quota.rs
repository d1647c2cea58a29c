//! `ultrakv quota`: sets and shows the services' cache quotas and usage.

use reqwest::Url;
use serde_json::{Value, json};

use super::cluster::client;
use crate::args::{Output, QuotaCommand};
use crate::exit::{Failure, Status};
use crate::{format, output};

const QUOTAS: &str = "/v1/quotas";
const COLUMNS: &[&str] = &["services", "bytes", "of", "tokens", "of", "blocks"];

/// Asks for one of them; each answers with how all services stand.
pub(super) async fn run(command: &QuotaCommand) -> Result<(), Failure> {
    match command {
        QuotaCommand::List(arguments) => {
            let told = client(&arguments.reach)?.get(QUOTAS).await?.granted()?;
            print(&told, arguments.reach.output)
        }
        QuotaCommand::Set(arguments) => {
            let body = json!({
                "bytes_max": arguments.bytes,
                "tokens_max": arguments.tokens,
                "requests_per_minute_max": arguments.requests,
                "pinned_bytes_max": arguments.pinned_bytes,
            });
            let path = path(&arguments.service)?;
            let told = client(&arguments.reach)?
                .put(&path, &body)
                .await?
                .granted()?;
            print(&told, arguments.reach.output)
        }
        QuotaCommand::Remove(arguments) => {
            let path = path(&arguments.service)?;
            let told = client(&arguments.reach)?.delete(&path).await?.granted()?;
            print(&told, arguments.reach.output)
        }
    }
}

/// Where one service's quota is; whatever is typed is a part of the path and never its shape.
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

fn print(told: &Value, format: Output) -> Result<(), Failure> {
    output::result(format, told, || output::print_figures(COLUMNS, &rows(told)))
}

fn rows(told: &Value) -> Vec<Vec<String>> {
    let services = told.get("services").and_then(Value::as_array);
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
    fn a_service_is_a_part_of_the_path_and_never_its_shape() {
        let path = |service| path(service).expect("a path");
        assert_eq!(path("gamma-app"), "/v1/quotas/gamma-app");
        assert_eq!(path("a/../b?c"), "/v1/quotas/a%2F..%2Fb%3Fc");
    }

    #[test]
    fn what_has_no_limit_is_told_without_one() {
        let told = json!({"services": [
            {"services": ["a", "b"], "bytes_max": 2048, "tokens_max": null, "block_bytes": 1000, "entry_bytes": 24, "blocks": 2, "tokens": 32},
        ]});
        assert_eq!(
            rows(&told),
            [["a, b", "1.0 KiB", "2.0 KiB", "32", "-", "2"]]
        );
    }
}
