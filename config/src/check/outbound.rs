//! Validates outbound targets: each has a URL, and model servers and webhooks refer to configured targets.

use super::problem;
use crate::key::{SERVICES_SECTION, TARGETS_PATH};
use crate::problem::Problem;
use crate::settings::ModelSource;
use crate::settle::Loaded;
use crate::suggest::closest;

/// Finds targets without a URL, invalid webhooks, and invalid model server settings.
pub(super) fn check(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let targets = &loaded.settings.outbound.targets;
    for (name, target) in targets {
        if target.url.is_none() {
            let key = format!("{TARGETS_PATH}.{name}");
            let reason = "has no `url`".to_owned();
            let hint = "add its address, such as `url: http://10.0.0.7:8000`";
            problems.push(problem(loaded, &key, "config.missing", reason, hint));
        }
    }
    webhooks(loaded, problems);
    let model = &loaded.settings.model;
    let mut refuse = |key: &str, reason: String, hint: &str| {
        problems.push(problem(loaded, key, "config.contradiction", reason, hint));
    };
    for name in &model.servers {
        let name = name.trim_prefix(crate::PREFILL_PREFIX);
        if targets.contains_key(name) {
            continue;
        }
        let (reason, hint) = unknown(loaded, name);
        refuse("model.servers", reason, &hint);
    }
    let trace_target = loaded.settings.insight.trace_target.as_ref();
    if let Some(name) = trace_target.filter(|name| !targets.contains_key(*name)) {
        let (reason, hint) = unknown(loaded, name);
        refuse("log.trace_target", reason, &hint);
    }
    let embedding = &loaded.settings.embedding;
    if embedding.name.is_some() && (model.servers.is_empty() || embedding.folder.is_some()) {
        let reason = "needs model.servers, and conflicts with model.embedding_folder";
        let hint = "list the model's server in model.servers, or set only model.embedding_folder";
        refuse("model.embedding_name", reason.to_owned(), hint);
    }
    if model.servers.is_empty() {
        return;
    }
    if model.name.is_none() {
        let reason = "needs model.name, the model to request from these servers";
        let hint = "set model.name to a name that their /v1/models lists";
        refuse("model.servers", reason.to_owned(), hint);
    }
    if matches!(model.source, ModelSource::Folder(_)) {
        let reason = "conflicts with model.folder: both provide the model";
        let hint = "remove one of the two";
        refuse("model.servers", reason.to_owned(), hint);
    }
}

/// Requires each webhook to be a configured target with a secret, so that the receiver can verify its messages.
fn webhooks(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    for (service, service_settings) in &settings.services {
        let Some(name) = &service_settings.webhook else {
            continue;
        };
        let (reason, hint) = match settings.outbound.targets.get(name) {
            None => unknown(loaded, name),
            Some(target) if target.secret_file.is_none() => (
                format!(
                    "names `{name}`, which has no secret_file, so its webhooks could be forged"
                ),
                "create one with: printf 'whsec_%s\\n' \"$(openssl rand -base64 32)\"".to_owned(),
            ),
            Some(_) => continue,
        };
        let key = format!("{SERVICES_SECTION}.{service}.webhook");
        problems.push(problem(loaded, &key, "config.contradiction", reason, &hint));
    }
}

/// Returns the reason and hint for an unknown target name.
fn unknown(loaded: &Loaded, name: &str) -> (String, String) {
    let targets = &loaded.settings.outbound.targets;
    let hint = match closest(name, targets.keys().map(String::as_str)) {
        Some(known) => format!("did you mean `{known}`?"),
        None => format!("add it under `{TARGETS_PATH}`, with its url"),
    };
    (
        format!("names `{name}`, which is not a configured target"),
        hint,
    )
}
