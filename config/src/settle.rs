//! Resolves the given values into settings: applies precedence, derives dependent defaults and reports conflicts.
//!
//! It reads no variables, and only [`crate::folders`] looks at files.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::key::{self, Meaning, PRESETS};
use crate::preset;
use crate::problem::{ConfigError, Origin, Problem, Warning};
use crate::settings::{DatabaseUrl, Settings};
use crate::source::{Collector, Given, InputLocation, Layer, Named, Target};
use crate::value::Value;

/// The loaded settings, with their origins and warnings.
#[derive(Debug, Clone, PartialEq)]
pub struct Loaded {
    /// The validated settings.
    pub settings: Settings,
    /// Warnings for the operator.
    pub warnings: Vec<Warning>,
    /// Origin of each non-default setting, by path.
    pub origins: BTreeMap<String, Origin>,
    /// Model dimensions from the `kv_cache` section, for `config plan`.
    pub shape: ShapeHints,
}

impl Loaded {
    pub(crate) fn is_set(&self, path: &str) -> bool {
        self.origins.contains_key(path)
    }

    /// Whether the node loads a model's folder.
    pub(crate) fn has_weights(&self) -> bool {
        let has_folder = self.is_set("model.folder") && !self.settings.model.names_built_in;
        has_folder || self.is_set("model.embedding_folder")
    }
}

/// Model dimensions from the `kv_cache` section; a loaded model uses its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShapeHints {
    /// The value of `kv_cache.num_heads`.
    pub kv_heads: Option<u16>,
    /// The value of `kv_cache.head_dim`.
    pub head_size: Option<u16>,
}

/// Resolves the collected values into validated settings.
pub(crate) fn resolve(mut collector: Collector) -> Result<Loaded, ConfigError> {
    let loaded = settle(&mut collector);
    if collector.problems.is_empty() {
        collector.problems = crate::check::check(&loaded, &collector.policies);
    }
    if collector.problems.is_empty() {
        Ok(loaded)
    } else {
        Err(ConfigError {
            problems: collector.problems,
            warnings: loaded.warnings,
        })
    }
}

/// Applies the given values and derives the rest, without the checks across settings.
pub(crate) fn settle(collector: &mut Collector) -> Loaded {
    refuse_conflicts(collector);
    add_preset(collector);
    // The sort is stable: input order is kept within a layer, and the highest layer is applied last.
    collector.given.sort_by_key(|given| given.layer);
    let mut loaded = Loaded {
        settings: Settings::default(),
        warnings: std::mem::take(&mut collector.warnings),
        origins: BTreeMap::new(),
        shape: ShapeHints::default(),
    };
    for given in &collector.given {
        apply(&mut loaded, given);
    }
    for profile in std::mem::take(&mut collector.profiles) {
        let service = loaded.settings.services.entry(profile.name.clone());
        service.or_default().profile = Some(Arc::new(profile));
    }
    let winning: Vec<&Given> = winners(&collector.given);
    loaded.warnings.extend(winning.into_iter().filter_map(warn));
    withdraw_preset(&mut loaded, collector.memory_limit_bytes);
    derive_budgets(&mut loaded, collector.memory_limit_bytes);
    derive(&mut loaded);
    crate::address::derive(&mut loaded);
    crate::folders::derive(&mut loaded);
    let chosen = collector
        .given
        .iter()
        .filter(|given| given.layer >= Layer::File(0));
    let chosen = chosen.map(|given| given.target.path()).collect();
    let advice = crate::check::warnings_for(&loaded, &chosen);
    loaded.warnings.extend(advice);
    loaded
}

/// Reports different values for one setting within one layer, where precedence cannot decide.
fn refuse_conflicts(collector: &mut Collector) {
    let mut first: BTreeMap<(String, Layer), &Given> = BTreeMap::new();
    let mut problems = Vec::new();
    for given in &collector.given {
        if is_part(given) {
            continue;
        }
        let earlier = first
            .entry((given.target.path(), given.layer))
            .or_insert(given);
        // If a flag is repeated, the last one wins, as is usual on command lines.
        if given.layer == Layer::Flag || converted(earlier) == converted(given) {
            continue;
        }
        problems.push(Problem {
            code: "config.conflict",
            key: given.written.clone(),
            origin: given.origin.clone(),
            given: given.value.text().filter(|_| !given.target.secret()),
            reason: format!(
                "conflicts with {} ({}); both set {}",
                earlier.written,
                earlier.origin,
                given.target.path()
            ),
            hint: Some("keep one of the two".to_owned()),
        });
    }
    collector.problems.extend(problems);
}

/// Converts a value that was given under an alias to the unit of the native setting.
fn converted(given: &Given) -> Value {
    match given.target.named {
        Named::Key(key::Key {
            meaning: Meaning::Alias { convert, .. },
            ..
        }) => convert(given.value.clone()),
        _ => given.value.clone(),
    }
}

/// Returns whether the value comes from a variable of the original system that sets only part of a setting.
fn is_part(given: &Given) -> bool {
    const PARTS: [&str; 4] = ["HOST", "PORT", "RATE_LIMIT_REQUESTS", "RATE_LIMIT_WINDOW"];
    matches!(given.target.named, Named::Key(found) if PARTS.contains(&found.path))
}

fn add_preset(collector: &mut Collector) {
    let chosen = collector
        .given
        .iter()
        .filter(|given| {
            matches!(
                given.target.named,
                Named::Key(key::Key {
                    meaning: Meaning::Preset,
                    ..
                })
            )
        })
        .max_by_key(|given| given.layer)
        .and_then(|given| given.value.text());
    let Some(chosen) = chosen else { return };
    let name = PRESETS
        .iter()
        .find(|preset| **preset == chosen)
        .copied()
        .unwrap_or_default();
    for (path, text) in preset::values(name) {
        if let Some(target) = Target::find(path) {
            let origin = Origin::Preset {
                name: name.to_owned(),
            };
            collector.add(
                target,
                text,
                InputLocation {
                    written: (*path).to_owned(),
                    origin,
                    layer: Layer::Preset,
                },
            );
        }
    }
}

fn apply(loaded: &mut Loaded, given: &Given) {
    let settings = &mut loaded.settings;
    let path = given.target.path();
    let set = match given.target.named {
        Named::Service => {
            settings
                .services
                .entry(given.target.service.clone())
                .or_default();
            Some(())
        }
        Named::ServiceKey(key) => {
            let name = &given.target.service;
            let service = settings.services.entry(name.clone()).or_default();
            (key.set)(service, &given.value)
        }
        Named::Target => {
            let name = given.target.service.clone();
            settings.outbound.targets.entry(name).or_default();
            Some(())
        }
        Named::TargetKey(key) => {
            let name = given.target.service.clone();
            let target = settings.outbound.targets.entry(name).or_default();
            (key.set)(target, &given.value)
        }
        Named::Key(key) => match &key.meaning {
            Meaning::Setting { set, .. } => set(settings, &given.value),
            Meaning::Alias { .. } if is_part(given) => {
                set_part(settings, key.path, &converted(given));
                Some(())
            }
            Meaning::Alias { .. } => match key::find(&path).map(|key| &key.meaning) {
                Some(Meaning::Setting { set, .. }) => set(settings, &converted(given)),
                _ => None,
            },
            Meaning::Preset => Some(()),
            Meaning::Shape => {
                let number = given.value.text().and_then(|text| text.parse().ok());
                let heads = key.path == "kv_cache.num_heads";
                let field = if heads {
                    &mut loaded.shape.kv_heads
                } else {
                    &mut loaded.shape.head_size
                };
                *field = number;
                None
            }
            Meaning::NotYet { .. } | Meaning::Always { .. } => None,
        },
    };
    if set.is_some() {
        loaded.origins.insert(path, given.origin.clone());
    }
}

fn set_part(settings: &mut Settings, part: &str, value: &Value) {
    let bind = &mut settings.http.bind;
    let rate = &mut settings.limits.service_rate;
    match (part, value) {
        (_, Value::Host(ip)) => bind.set_ip(*ip),
        ("PORT", Value::Count(port)) => bind.set_port(u16::try_from(*port).unwrap_or(bind.port())),
        (_, Value::Count(requests)) => {
            rate.requests = u32::try_from(*requests).unwrap_or(u32::MAX);
        }
        (_, Value::Time(window)) => rate.window = *window,
        _ => {}
    }
}

/// Returns the value with the highest precedence for each setting; overridden values cause no warnings.
fn winners(given: &[Given]) -> Vec<&Given> {
    let mut last: BTreeMap<String, &Given> = BTreeMap::new();
    for given in given {
        last.insert(given.target.path(), given);
    }
    let mut winners: Vec<&Given> = last.into_values().collect();
    winners.sort_by(|a, b| a.origin.cmp(&b.origin));
    winners
}

/// Returns the warning that this value causes, if any.
fn warn(given: &Given) -> Option<Warning> {
    let Named::Key(key) = given.target.named else {
        return None;
    };
    let (code, message, hint) = match &key.meaning {
        Meaning::NotYet { .. } if given.value == Value::Flag(false) => return None,
        Meaning::NotYet { instead } => (
            "config.not_yet",
            format!("is not implemented: {instead}"),
            None,
        ),
        Meaning::Setting { .. } if key.path == key::DATABASE_URL => {
            if DatabaseUrl::new(&given.value.text()?).is_some() {
                return None;
            }
            (
                "config.not_yet",
                "is ignored: only PostgreSQL is supported".to_owned(),
                Some("write postgresql://USER:PASSWORD@HOST/DATABASE".to_owned()),
            )
        }
        Meaning::Always {
            only: Some(only),
            because,
        } if given.value.text().as_deref() != Some(only) => (
            "config.not_possible",
            format!("only `{only}` is supported: {because}"),
            None,
        ),
        Meaning::Alias {
            of: "cache.tokens_max",
            ..
        } => match given.value {
            Value::Count(tokens) if tokens < TOKENS_USEFUL_MIN => (
                "config.small",
                format!("fewer than {TOKENS_USEFUL_MIN} tokens rarely hold a prefix worth reusing"),
                Some("`ultrakv config plan` shows what each budget costs".to_owned()),
            ),
            _ if key.path == "kv_cache.cache_size" => (
                "config.old_name",
                "is the old name of max_tokens; its value is used".to_owned(),
                Some("use `max_tokens` (KV_CACHE_MAX_TOKENS)".to_owned()),
            ),
            _ => return None,
        },
        _ => return None,
    };
    Some(warning(given, code, message, hint))
}

fn warning(given: &Given, code: &'static str, message: String, hint: Option<String>) -> Warning {
    Warning {
        code,
        key: given.written.clone(),
        origin: given.origin.clone(),
        message,
        hint,
    }
}

/// A `max_tokens` below this bound of the original system causes a warning.
const TOKENS_USEFUL_MIN: u64 = 512;

/// Whether the cache's default budget is all that the memory limit allows. The size of a model's weights is not known yet.
fn fills_limit(loaded: &Loaded) -> bool {
    loaded.settings.hardware.dedicated && !loaded.has_weights()
}

/// Lets the defaults of a gateway and of a dedicated node replace a preset's values, which are made for the embedded model.
fn withdraw_preset(loaded: &mut Loaded, limit_bytes: Option<u64>) {
    let is_gateway = !loaded.settings.model.servers.is_empty();
    let fills_limit = fills_limit(loaded) && limit_bytes.is_some();
    loaded.origins.retain(|path, origin| {
        let has_own_default = match path.as_str() {
            "process.generations_concurrent_max" => is_gateway,
            "cache.bytes_max" => fills_limit,
            _ => false,
        };
        !(has_own_default && matches!(origin, Origin::Preset { .. }))
    });
}

/// Derives the default budgets from the memory limit and from what the node stores.
fn derive_budgets(loaded: &mut Loaded, limit_bytes: Option<u64>) {
    let fills_limit = fills_limit(loaded);
    let settings = &mut loaded.settings;
    let is_set = |path: &str| loaded.origins.contains_key(path);
    let fitting_bytes = limit_bytes
        .filter(|_| !is_set("cache.bytes_max"))
        .map(crate::memory::default_budget_bytes);
    let cache = &mut settings.cache;
    if fills_limit && let Some(bytes) = fitting_bytes {
        cache.bytes_max = bytes;
    }
    if !is_set("cache.entry_bytes_max") {
        let stores_user_data = settings.resp.bind.is_some() || settings.service_doors.open;
        cache.entry_bytes_max = if stores_user_data {
            cache.bytes_max / 2
        } else {
            cache.entry_bytes_max.min(cache.bytes_max / 8)
        };
    }
    if let Some(bytes) = fitting_bytes {
        // The entries that a node has stored must still fit.
        cache.bytes_max = cache.bytes_max.min(bytes.max(cache.entry_bytes_max));
    }
}

/// Derives the defaults that depend on explicitly set values.
fn derive(loaded: &mut Loaded) {
    let cache = &mut loaded.settings.cache;
    let is_set = |path: &str| loaded.origins.contains_key(path);
    if !is_set("cache.watermark_low") && cache.watermark_low >= cache.watermark_high {
        // A gap of ten percentage points makes eviction free blocks in batches.
        cache.watermark_low = (cache.watermark_high - 0.1).max(0.0);
    }
    let settings = &mut loaded.settings;
    if !is_set("limits.upload_bytes_max") && is_set("limits.body_bytes_max") {
        settings.limits.upload_bytes_max = settings.limits.body_bytes_max;
    }
    if !settings.model.servers.is_empty() {
        derive_for_servers(settings, is_set);
    }
    let cache = &mut settings.cache;
    if cache.requests_gpus() && !is_set("cache.gpu_bytes_max") {
        cache.gpu_bytes_max = 256 << 20;
    }
    if !is_set("binary.local") && settings.http.tls_client_ca.is_some() {
        settings.binary.local = false;
    }
}

/// Sets a gateway's defaults, which let through what its model servers take. A GPU server batches hundreds of sequences, and has a
/// queue of its own.
fn derive_for_servers(settings: &mut Settings, is_set: impl Fn(&str) -> bool) {
    let process = &mut settings.process;
    let limits = &mut settings.limits;
    for (path, count, default) in [
        (
            "process.generations_concurrent_max",
            &mut process.generations_concurrent_max,
            1 << 15,
        ),
        ("process.queue_max", &mut process.queue_max, 1 << 10),
        (
            "limits.requests_concurrent_max",
            &mut limits.requests_concurrent_max,
            1 << 15,
        ),
        (
            "limits.connections_max",
            &mut limits.connections_max,
            1 << 15,
        ),
    ] {
        if !is_set(path) {
            *count = default;
        }
    }
    if !is_set("limits.request_timeout") {
        limits.request_timeout = std::time::Duration::from_mins(10);
    }
    for entry in &settings.model.servers {
        let name = entry.trim_prefix(crate::PREFILL_PREFIX);
        if let Some(target) = settings.outbound.targets.get_mut(name)
            && !is_set(&format!("outbound.targets.{name}.calls_max"))
        {
            target.calls_max = 1 << 10;
        }
    }
}
