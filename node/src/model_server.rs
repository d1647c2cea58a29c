//! Finds the name of the model that the server in `--model URL` runs.

use std::time::Duration;

use reqwest::StatusCode;
use serde_json::Value;

use crate::client::{innermost, one_line};
use crate::exit::{Failure, Status};

const TIMEOUT: Duration = Duration::from_secs(10);
const LOADING_SECONDS_MAX: u32 = 60;
const LIST_BYTES_MAX: usize = 1 << 20;

/// The first model that the server lists. It blocks.
pub(crate) fn first_model(url: &str) -> Result<String, Failure> {
    let base = url.trim_end_matches('/').trim_end_matches("/v1");
    let request =
        || crate::command::block_on(async { Ok(list(&format!("{base}/v1/models")).await) });
    // On a thread of its own, because the caller may be in a runtime already.
    let joined = std::thread::scope(|scope| scope.spawn(request).join());
    let name = joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    name.map_err(|reason| {
        Failure::new(Status::Usage, format!("--model: cannot read the server's /v1/models: {}", one_line(&reason)))
            .code("model_server_unavailable")
            .hint("start the server first, or name its model with `--set model.name=NAME`; a key goes in outbound.targets.model.token_file")
    })
}

async fn list(url: &str) -> Result<String, String> {
    let failed = |error: reqwest::Error| innermost(&error.without_url());
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none());
    let client = client.timeout(TIMEOUT).build().map_err(failed)?;
    let mut response = client.get(url).send().await.map_err(failed)?;
    // llama.cpp listens while it loads its model.
    for _ in 0..LOADING_SECONDS_MAX {
        if response.status() != StatusCode::SERVICE_UNAVAILABLE {
            break;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        response = client.get(url).send().await.map_err(failed)?;
    }
    if !response.status().is_success() {
        return Err(format!("its status is {}", response.status()));
    }
    let mut body = Vec::new();
    while body.len() < LIST_BYTES_MAX
        && let Some(chunk) = response.chunk().await.map_err(failed)?
    {
        body.extend(chunk);
    }
    let list: Value = serde_json::from_slice(&body).unwrap_or_default();
    let name = list.pointer("/data/0/id").and_then(Value::as_str);
    name.map(str::to_owned)
        .ok_or_else(|| "it lists no model".to_owned())
}
