//! Validates compression and quantization settings against each service's error limit. An unreachable target is an error.

use super::problem;
use crate::problem::Problem;
use crate::settings::{
    CodecLevel, KvDtype, ServiceStorage, Settings, Strategy, StrategyOptions, share,
};
use crate::settle::Loaded;

const CONTRADICTION: &str = "config.contradiction";
const NODE: &str = "cache";
const BITS: &str = "quantization_bits";
const RATIO: &str = "compression_ratio";

/// The encoding options of one settings section: the node's or a service's.
struct Section<'s> {
    path: String,
    strategy: Option<Strategy>,
    options: StrategyOptions,
    /// The services to which a settings section's `bits` and `ratio` options apply, by name.
    services: Vec<(&'s str, ServiceStorage)>,
}

/// A setting that cannot be satisfied: its name, the reason, and a hint.
type Contradiction = (&'static str, String, String);

fn sections(settings: &Settings) -> Vec<Section<'_>> {
    let mut node = Section {
        path: NODE.to_owned(),
        strategy: Some(settings.cache.strategy),
        options: settings.node_storage().options,
        services: Vec::new(),
    };
    let mut sections = Vec::new();
    for (name, service) in &settings.services {
        let mut own = Section {
            path: format!("services.{name}"),
            strategy: service.strategy,
            options: service.options,
            services: Vec::new(),
        };
        let counts = if own.options.selects_level() {
            &mut own
        } else {
            &mut node
        };
        counts.services.push((name, settings.storage(name)));
        sections.push(own);
    }
    sections.insert(0, node);
    sections
}

/// Finds all contradictions in the encoding settings.
pub(super) fn check(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let dtype = loaded.settings.model.kv_dtype;
    for section in sections(&loaded.settings) {
        let found = section.against_strategy().into_iter();
        for (setting, reason, hint) in found.chain(section.out_of_reach(dtype)) {
            let key = format!("{}.{setting}", section.path);
            problems.push(problem(loaded, &key, CONTRADICTION, reason, &hint));
        }
    }
}

/// Rejects a run-time command that sets bits or a ratio without effect. Settings get a warning for that, but a command cannot
/// return one.
pub(super) fn check_command(
    loaded: &Loaded,
    service: &str,
    requested: StrategyOptions,
    problems: &mut Vec<Problem>,
) {
    let storage = loaded.settings.storage(service);
    let setting = match (requested.bits, requested.ratio_ppm) {
        _ if storage.uses_error_bound() => return,
        (Some(_), _) => BITS,
        (None, Some(_)) if !storage.is_encoded() => RATIO,
        _ => return,
    };
    let reason = "would have no effect under this strategy".to_owned();
    let hint = "also enable `quantize`, or `compress` for a lossless ratio";
    problems.push(problem(loaded, setting, CONTRADICTION, reason, hint));
}

impl Section<'_> {
    fn any_service(&self, predicate: impl Fn(&ServiceStorage) -> bool) -> bool {
        self.services.iter().any(|(_, storage)| predicate(storage))
    }

    fn against_strategy(&self) -> Option<Contradiction> {
        let strategy = self.strategy?;
        let (setting, instead) = match strategy {
            Strategy::Compressed if self.options.compress == Some(false) => (
                "compress",
                "`adaptive` has the same eviction order and stores raw blocks",
            ),
            Strategy::Quantized if self.options.quantize == Some(false) => {
                ("quantize", "`compressed` compresses blocks losslessly")
            }
            _ => return None,
        };
        let name = strategy.name();
        let reason = format!("is false, but the strategy `{name}` requires it");
        Some((setting, reason, format!("remove one of the two; {instead}")))
    }

    fn out_of_reach(&self, dtype: KvDtype) -> Vec<Contradiction> {
        if let Some(bits) = self
            .options
            .bits
            .filter(|bits| CodecLevel::of_bits(*bits).is_none())
        {
            let reason = format!("there is no codec with {bits} bits per number");
            return vec![(BITS, reason, "use 8 or 4".to_owned())];
        }
        let bound = self.bound_services();
        if bound.is_empty() {
            return Vec::from_iter(self.beyond_exact(dtype));
        }
        if let Some(beyond) = self.beyond_lossy(dtype) {
            return vec![beyond];
        }
        let beyond = |(service, storage)| beyond_contract(service, &storage, dtype);
        bound.into_iter().filter_map(beyond).collect()
    }

    /// Returns the services whose error limits must allow a settings section's target bits or ratio. For a service's section, that is the
    /// service itself if its error limit applies. For the node's section, it is the quantized services with an explicit limit, or else one
    /// with the default limit.
    fn bound_services(&self) -> Vec<(&str, ServiceStorage)> {
        let services = self.services.iter().copied();
        if self.path != NODE {
            return services.filter(|(_, own)| own.uses_error_bound()).collect();
        }
        let (explicit, mut defaulted): (Vec<_>, Vec<_>) = services
            .filter(|(_, storage)| storage.quantizes() && storage.error_ppm() > 0)
            .partition(|(_, storage)| storage.options.error_ppm.is_some());
        defaulted.truncate(1);
        if explicit.is_empty() {
            defaulted
        } else {
            explicit
        }
    }

    fn beyond_exact(&self, dtype: KvDtype) -> Option<Contradiction> {
        let wanted = self.options.ratio()?;
        let best = best_exact(dtype);
        (wanted < best && self.any_service(ServiceStorage::is_encoded)).then(|| {
            let reason = format!(
                "{wanted} of the original size is unreachable with lossless compression: {best} is the best ratio possible for {}",
                dtype.name()
            );
            let hint = format!(
                "raise it to that ratio, or allow lossy storage with {}.quantize (use_quantization) and \
                 services.<name>.error_max",
                self.path
            );
            (RATIO, reason, hint)
        })
    }

    fn beyond_lossy(&self, dtype: KvDtype) -> Option<Contradiction> {
        let by_bits = self.options.bits.and_then(CodecLevel::of_bits);
        let best = by_bits.unwrap_or(CodecLevel::Entropy).ratio(dtype);
        let wanted = self.options.ratio().filter(|wanted| *wanted < best)?;
        let (why, hint) = match self.options.bits {
            Some(bits) => (
                format!("is unreachable with {bits} bits per number: the best ratio is {best}"),
                format!("remove {}.{BITS}, or raise the ratio", self.path),
            ),
            None => (
                format!("is unreachable at any error_max: {best} is the best ratio possible"),
                "raise the ratio".to_owned(),
            ),
        };
        let reason = format!("{wanted} of the original size {why} for {}", dtype.name());
        Some((RATIO, reason, hint))
    }
}

fn beyond_contract(
    service: &str,
    storage: &ServiceStorage,
    dtype: KvDtype,
) -> Option<Contradiction> {
    let setting = match (storage.options.ratio(), storage.options.bits) {
        (Some(wanted), _) if wanted < best_exact(dtype) => RATIO,
        (None, Some(_)) => BITS,
        _ => return None,
    };
    let level = storage.coarsest_lossy();
    let accepted = storage.error_ppm();
    if accepted >= level.error_ppm() {
        return None;
    }
    let needed = share(level.error_ppm());
    let best = best_lossy(dtype, accepted);
    let reason = format!(
        "requires {}, which causes a relative error of about {needed} in the attention output, but the service `{service}` \
         accepts {}: {best} is the best ratio possible for it",
        level.name(),
        share(accepted),
    );
    let hint =
        format!("raise services.{service}.error_max to {needed}, or choose a ratio that it allows");
    Some((setting, reason, hint))
}

fn best_exact(dtype: KvDtype) -> f64 {
    let ratios = CodecLevel::EXACT
        .into_iter()
        .map(|level| level.ratio(dtype));
    ratios.fold(1.0, f64::min)
}

fn best_lossy(dtype: KvDtype, accepted_ppm: u32) -> f64 {
    let kept = |level: &CodecLevel| level.error_ppm() <= accepted_ppm;
    let ratios = CodecLevel::LOSSY.into_iter().filter(kept);
    let ratios = ratios.map(|level| level.ratio(dtype));
    ratios.fold(best_exact(dtype), f64::min)
}

/// Whether the encoding options in the section at `path` apply to a service whose storage satisfies `predicate`.
pub(super) fn applies_to_any(
    settings: &Settings,
    path: &str,
    predicate: fn(&ServiceStorage) -> bool,
) -> bool {
    sections(settings)
        .iter()
        .any(|section| section.path == path && section.any_service(predicate))
}

#[cfg(test)]
mod tests;
