//! Warns about every setting that has no effect because its switch is off.

#[cfg(test)]
mod tests;

use super::encoding::applies_to_any;
use crate::key::{self, Meaning};
use crate::problem::{Origin, Warning};
use crate::settings::{ModelSource, PREFILL_PREFIX, ServiceStorage, Settings};
use crate::settle::Loaded;
use crate::value::Value;

/// A condition that some keys need in order to have an effect.
struct Switch {
    /// The paths of those keys. A `*` stands for any text.
    keys: &'static [&'static str],
    is_on: fn(&Context<'_>) -> bool,
    /// The warning's text, which follows the key.
    message: &'static str,
    hint: &'static str,
}

/// A key that the operator has set, and all settings.
struct Context<'a> {
    path: &'a str,
    settings: &'a Settings,
    loaded: &'a Loaded,
}

/// A key gets the warning of the first of its switches that is off.
const SWITCHES: &[Switch] = &[
    Switch {
        keys: &[
            "cluster.*",
            "limits.drain_timeout",
            "cache.remote_read_ahead",
        ],
        is_on: |it| it.settings.cluster.is_member(),
        message: "has no effect: without cluster.certs the node runs standalone",
        hint: "set cluster.certs, or remove this setting",
    },
    Switch {
        keys: &["node.dedicated"],
        is_on: |it| !it.loaded.has_weights() || it.loaded.is_set("cache.bytes_max"),
        message: "does not raise the budget of a node that loads a model's folder",
        hint: "set cache.bytes_max to the memory that the model leaves",
    },
    Switch {
        keys: &["cluster.rdma_*"],
        is_on: |it| it.settings.hardware.rdma,
        message: "has no effect: RDMA is off",
        hint: "set cluster.rdma=true, or remove this setting",
    },
    Switch {
        keys: &["persistence.path"],
        is_on: |it| !it.settings.lifecycle.ephemeral,
        message: "has no effect: the node keeps nothing",
        hint: "leave out --ephemeral, or remove this setting",
    },
    Switch {
        keys: &["persistence.*"],
        is_on: |it| it.settings.persistence.enabled || it.path == "persistence.path",
        message: "has no effect: the disk tier is off",
        hint: "set persistence.enabled=true, or remove this setting",
    },
    Switch {
        keys: &["persistence.stripe"],
        is_on: |it| it.settings.persistence.block_paths.len() > 1,
        message: "has no effect: the blocks are in one folder",
        hint: "list several folders in persistence.block_paths, or remove this setting",
    },
    Switch {
        keys: &["persistence.drain"],
        is_on: |it| it.settings.cluster.is_member(),
        message: "has no effect: a standalone node is never drained",
        hint: "set cluster.certs, or remove this setting",
    },
    Switch {
        keys: &["backup.target"],
        is_on: |it| it.loaded.is_set("backup.enabled"),
        message: "makes no backups by itself",
        hint: "set backup.enabled=true for a schedule, or backup.enabled=false if you request each backup yourself",
    },
    Switch {
        keys: &["backup.interval", "backup.blocks"],
        is_on: |it| it.settings.backup.enabled,
        message: "has no effect: scheduled backups are off",
        hint: "set backup.enabled=true, or remove this setting",
    },
    Switch {
        keys: &["backup.retention", "backup.keep"],
        is_on: |it| it.loaded.is_set("backup.enabled"),
        message: "deletes no archives by itself",
        hint: "set backup.enabled=true for a schedule, or backup.enabled=false if you request each backup yourself",
    },
    Switch {
        keys: &["backup.enabled", "backup.retention", "backup.keep"],
        is_on: |it| it.settings.backup.target.is_some(),
        message: "has no effect: without backup.target no backups are made",
        hint: "set backup.target to a folder or to s3://BUCKET/PREFIX",
    },
    Switch {
        keys: &["binary.socket"],
        is_on: |it| it.settings.binary.local,
        message: "has no effect: the Unix socket is off",
        hint: "set binary.local=true, or remove this setting",
    },
    Switch {
        keys: &["resp.*"],
        is_on: |it| it.settings.resp.bind.is_some(),
        message: "has no effect: the Redis listener is off",
        hint: "set resp.bind, or remove this setting",
    },
    Switch {
        keys: &["services.*.resp_values"],
        // A member also runs the commands that other members forward.
        is_on: |it| it.settings.resp.bind.is_some() || it.settings.cluster.is_member(),
        message: "has no effect: the Redis listener is off",
        hint: "set resp.bind, or remove this setting",
    },
    Switch {
        keys: &[
            "service_doors.*",
            "services.*.port",
            "services.*.webhook",
            "limits.service_rate",
            "model.embedding_*",
        ],
        // Block members cannot run the services, and often share their settings with members that do.
        is_on: |it| it.settings.service_doors.open || it.settings.cluster.blocks_only,
        message: "has no effect: the business services are off",
        hint: "start with --services (service_doors.open=true), or remove this setting",
    },
    Switch {
        keys: &["services.*.port"],
        is_on: |it| {
            let service = it.settings.services.get(it.name());
            !it.settings.service_doors.open || service.is_some_and(|it| it.profile.is_some())
        },
        message: "has no effect: only a service with a profile has a listener",
        hint: "check the service's name against `ultrakv services`",
    },
    Switch {
        keys: &["outbound.targets.*.url"],
        is_on: |it| may_call(it.settings, it.name()),
        message: "has no effect: nothing calls this target",
        hint: "name it in model.servers or log.trace_target, or start with --services",
    },
    Switch {
        keys: &[
            "limits.service_rate",
            "limits.engine_rate",
            "limits.block_rate",
            "limits.admin_rate",
            "services.*.rate",
        ],
        is_on: |it| it.settings.limits.rates,
        message: "has no effect: rate limits are off",
        hint: "set limits.rates=true, or remove this setting",
    },
    Switch {
        keys: &["limits.proof_rate"],
        is_on: |it| it.settings.auth.asks_proof(),
        message: "has no effect: clients need not authenticate",
        hint: "set auth.token_file, or remove this setting",
    },
    Switch {
        keys: &["auth.jwt_claim", "auth.jwt_scopes"],
        is_on: |it| it.settings.auth.jwt_keys.is_some(),
        message: "has no effect: JWTs are not accepted",
        hint: "set auth.jwt_keys, or remove this setting",
    },
    Switch {
        keys: &["audit.*"],
        is_on: |it| it.settings.audit.file.is_some(),
        message: "has no effect: audit records go to the node's log",
        hint: "set audit.file, or remove this setting",
    },
    Switch {
        keys: &["model.server_salt", "model.upgrade_salts"],
        is_on: |it| !it.settings.model.servers.is_empty(),
        message: "has no effect: the node has no model servers",
        hint: "set model.servers, or remove this setting",
    },
    Switch {
        keys: &["model.seed", "model.threads"],
        is_on: |it| it.settings.model.servers.is_empty(),
        message: "has no effect: with model.servers the node runs no model itself",
        hint: "remove this setting",
    },
    Switch {
        keys: &["model.kv_dtype"],
        // It also chooses the codec that reaches a compression ratio.
        is_on: |it| it.settings.model.servers.is_empty() || any_storage(it.settings, aims_at_ratio),
        message: "applies only to `ultrakv config plan` and compression ratios: with model.servers the engines choose their own type",
        hint: "remove this setting, unless you set a compression ratio at run time; `config plan` has the flag --dtype",
    },
    Switch {
        keys: &["model.seed"],
        is_on: |it| matches!(it.settings.model.source, ModelSource::Reference { .. }),
        message: "has no effect: the weights come from model.folder",
        hint: "remove this setting",
    },
    Switch {
        keys: &["process.response_ttl", "services.*.response_ttl"],
        // The business services also use it for their own results.
        is_on: |it| {
            let settings = it.settings;
            settings.service_doors.open
                || (settings.cache.enabled && settings.process.response_cache)
        },
        message: "has no effect: responses are not cached",
        hint: "check cache.enabled and process.response_cache",
    },
    Switch {
        keys: &["process.response_cache"],
        is_on: |it| it.settings.cache.enabled || !it.settings.process.response_cache,
        message: "has no effect: inference requests bypass the cache",
        hint: "set cache.enabled=true, or remove this setting",
    },
    Switch {
        keys: &["cache.gpu_bytes_max", "cache.pin_memory", "cache.ecc"],
        is_on: |it| it.settings.cache.may_use_gpus(),
        message: "has no effect: the GPUs are off",
        hint: "check cache.enabled, cache.device, cache.use_cuda and cache.devices",
    },
    Switch {
        keys: &["cache.device"],
        is_on: |it| it.settings.cache.may_use_gpus() || !it.settings.cache.names_gpus(),
        message: "has no effect: the GPUs are off",
        hint: "check cache.enabled and cache.use_cuda",
    },
    Switch {
        keys: &["cache.prefetch", "cache.prefetch_blocks"],
        is_on: |it| it.settings.cache.enabled || !it.settings.cache.prefetch,
        message: "has no effect: prefetching is off while cache.enabled is false",
        hint: "set cache.enabled=true, or remove this setting",
    },
    Switch {
        keys: &["cache.prefetch_blocks"],
        is_on: |it| it.settings.cache.prefetch,
        message: "has no effect: prefetching is off",
        hint: "set cache.prefetch=true, or remove this setting",
    },
    Switch {
        keys: &["cache.remote_read_ahead", "services.*.prefetch_blocks"],
        is_on: |it| it.settings.node_storage().prefetch_blocks() > 0,
        message: "has no effect: read-ahead is off on this node",
        hint: "check cache.enabled, cache.prefetch and cache.prefetch_blocks",
    },
    Switch {
        keys: &["cache.shrink"],
        is_on: |it| any_storage(it.settings, ServiceStorage::may_shrink),
        message: "has no effect: it applies only to raw blocks under the strategy `adaptive`",
        hint: "set cache.strategy=adaptive without `compress` and `quantize`, unless you change the strategy at run time",
    },
    Switch {
        keys: &["cache.quantization_bits", "services.*.quantization_bits"],
        is_on: |it| applies_to_any(it.settings, it.section(), ServiceStorage::uses_error_bound),
        message: "has no effect: it applies only to quantized blocks",
        hint: "set `quantize` or the strategy `quantized`, unless you change the strategy at run time",
    },
    Switch {
        keys: &["services.*.error_max"],
        is_on: |it| it.settings.storage(it.name()).uses_error_bound(),
        message: "has no effect: it applies only to quantized blocks",
        hint: "set `quantize` or the strategy `quantized`, unless you change the strategy at run time",
    },
    Switch {
        keys: &["cache.compression_ratio", "services.*.compression_ratio"],
        is_on: |it| applies_to_any(it.settings, it.section(), may_encode),
        message: "has no effect: the blocks it applies to are stored raw",
        hint: "set `compress` or the strategy `compressed`, unless you change the strategy at run time",
    },
];

/// Returns the warning for a key that the operator has set, if it lacks a switch.
pub(super) fn warning(loaded: &Loaded, path: &str, origin: &Origin) -> Option<Warning> {
    let context = Context {
        path,
        settings: &loaded.settings,
        loaded,
    };
    let mut switches = SWITCHES
        .iter()
        .filter(|switch| switch.keys.iter().any(|pattern| matches(pattern, path)));
    let off = switches.find(|switch| !(switch.is_on)(&context))?;
    if context.stays_off() {
        return None;
    }
    Some(Warning {
        code: "config.no_effect",
        key: path.to_owned(),
        origin: origin.clone(),
        message: off.message.to_owned(),
        hint: Some(off.hint.to_owned()),
    })
}

impl Context<'_> {
    /// Whether the key turns off what is off by default, as `backup.enabled: false` does. Nothing is then ignored.
    fn stays_off(&self) -> bool {
        let Some(Meaning::Setting { get, .. }) = key::find(self.path).map(|key| &key.meaning)
        else {
            return false;
        };
        let value = get(self.settings);
        let is_off = value == Value::Flag(false) || value.text().is_none();
        is_off && value == get(&Settings::default())
    }

    /// The key's path without its last name, such as `services.bul`.
    fn section(&self) -> &str {
        self.path
            .rsplit_once('.')
            .map_or(self.path, |(section, _)| section)
    }

    /// The name of the key's service or target.
    fn name(&self) -> &str {
        let section = self.section();
        let service = section.strip_prefix("services.");
        service
            .or(section.strip_prefix("outbound.targets."))
            .unwrap_or(section)
    }
}

fn matches(pattern: &str, path: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => path
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => pattern == path,
    }
}

fn may_call(settings: &Settings, target: &str) -> bool {
    // The services' profiles and workflows may name any target.
    let is_for_services = settings.service_doors.open || settings.cluster.blocks_only;
    let mut servers = settings.model.servers.iter();
    is_for_services
        || servers.any(|it| it.trim_start_matches(PREFILL_PREFIX) == target)
        || settings.insight.trace_target.as_deref() == Some(target)
}

/// Whether the condition holds for the node's own storage, or for a service's.
fn any_storage(settings: &Settings, holds: fn(&ServiceStorage) -> bool) -> bool {
    let mut services = settings.services.keys();
    holds(&settings.node_storage()) || services.any(|name| holds(&settings.storage(name)))
}

fn may_encode(storage: &ServiceStorage) -> bool {
    storage.uses_error_bound() || storage.is_encoded()
}

fn aims_at_ratio(storage: &ServiceStorage) -> bool {
    may_encode(storage) && storage.options.ratio().is_some()
}
