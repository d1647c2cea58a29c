//! Validates compression and quantization settings against each service's error limit. An unreachable target is an error, and a
//! setting without effect is a warning.

use super::problem;
use crate::problem::{Origin, Problem, Warning};
use crate::settings::{KvDtype, Rung, ServiceStorage, Settings, Strategy, StrategyOptions, share};
use crate::settle::Loaded;

const CONTRADICTION: &str = "config.contradiction";
const NODE: &str = "cache";
const BITS: &str = "quantization_bits";
const RATIO: &str = "compression_ratio";

/// What one section of the settings says: the node's, or a service's.
struct Section<'s> {
    path: String,
    strategy: Option<Strategy>,
    said: StrategyOptions,
    /// The services for which its bits and its ratio count.
    services: Vec<(&'s str, ServiceStorage)>,
}

/// A word of a section that cannot be had, why not, and what to do.
type Contradiction = (&'static str, String, String);

fn sections(settings: &Settings) -> Vec<Section<'_>> {
    let mut node = Section {
        path: NODE.to_owned(),
        strategy: Some(settings.cache.strategy),
        said: settings.node_storage().options,
        services: Vec::new(),
    };
    let mut sections = Vec::new();
    for (name, service) in &settings.services {
        let mut own = Section {
            path: format!("services.{name}"),
            strategy: service.strategy,
            said: service.options,
            services: Vec::new(),
        };
        let counts = if own.said.names_rung() {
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

/// Every contradiction.
pub(super) fn check(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let dtype = loaded.settings.model.kv_dtype;
    for section in sections(&loaded.settings) {
        let found = section.against_strategy().into_iter();
        for (word, reason, hint) in found.chain(section.out_of_reach(dtype)) {
            let key = format!("{}.{word}", section.path);
            problems.push(problem(loaded, &key, CONTRADICTION, reason, &hint));
        }
    }
}

/// An order that names a rung which nothing heeds. Settings get a warning for that; an order has no place for one.
pub(super) fn check_order(
    loaded: &Loaded,
    service: &str,
    ordered: StrategyOptions,
    problems: &mut Vec<Problem>,
) {
    let storage = loaded.settings.storage(service);
    let word = match (ordered.bits, ordered.ratio_ppm) {
        _ if storage.heeds_error() => return,
        (Some(_), _) => BITS,
        (None, Some(_)) if !storage.is_encoded() => RATIO,
        _ => return,
    };
    let reason = "would have no effect under this strategy".to_owned();
    let hint = "also enable `quantize`, or `compress` for a lossless ratio";
    problems.push(problem(loaded, word, CONTRADICTION, reason, hint));
}

impl Section<'_> {
    fn any_service(&self, is_so: impl Fn(&ServiceStorage) -> bool) -> bool {
        self.services.iter().any(|(_, storage)| is_so(storage))
    }

    fn against_strategy(&self) -> Option<Contradiction> {
        let strategy = self.strategy?;
        let (word, instead) = match strategy {
            Strategy::Compressed if self.said.compress == Some(false) => (
                "compress",
                "`adaptive` has the same eviction order and stores raw blocks",
            ),
            Strategy::Quantized if self.said.quantize == Some(false) => {
                ("quantize", "`compressed` compresses blocks losslessly")
            }
            _ => return None,
        };
        let name = strategy.name();
        let reason = format!("is false, but the strategy `{name}` requires it");
        Some((word, reason, format!("remove one of the two; {instead}")))
    }

    fn out_of_reach(&self, dtype: KvDtype) -> Vec<Contradiction> {
        if let Some(bits) = self.said.bits.filter(|bits| Rung::of_bits(*bits).is_none()) {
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

    /// The services that a wish must be possible for. For a service's own that is itself, if it heeds an error. For the node's, of those
    /// whose blocks are quantized, the ones that state what they accept, or else one with the default of all.
    fn bound_services(&self) -> Vec<(&str, ServiceStorage)> {
        let services = self.services.iter().copied();
        if self.path != NODE {
            return services.filter(|(_, own)| own.heeds_error()).collect();
        }
        let (stated, mut silent): (Vec<_>, Vec<_>) = services
            .filter(|(_, storage)| storage.quantizes() && storage.error_ppm() > 0)
            .partition(|(_, storage)| storage.options.error_ppm.is_some());
        silent.truncate(1);
        if stated.is_empty() { silent } else { stated }
    }

    fn beyond_exact(&self, dtype: KvDtype) -> Option<Contradiction> {
        let (wanted, best) = (self.said.ratio()?, best_exact(dtype));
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
        let by_bits = self.said.bits.and_then(Rung::of_bits);
        let best = by_bits.unwrap_or(Rung::Entropy).ratio(dtype);
        let wanted = self.said.ratio().filter(|wanted| *wanted < best)?;
        let (why, hint) = match self.said.bits {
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
    let word = match (storage.options.ratio(), storage.options.bits) {
        (Some(wanted), _) if wanted < best_exact(dtype) => RATIO,
        (None, Some(_)) => BITS,
        _ => return None,
    };
    let (rung, accepted) = (storage.coarsest_lossy(), storage.error_ppm());
    if accepted >= rung.error_ppm() {
        return None;
    }
    let (needed, best) = (share(rung.error_ppm()), best_lossy(dtype, accepted));
    let reason = format!(
        "requires {}, which causes a relative error of about {needed} in the attention output, but the service `{service}` \
         accepts {}: {best} is the best ratio possible for it",
        rung.name(),
        share(accepted),
    );
    let hint =
        format!("raise services.{service}.error_max to {needed}, or choose a ratio that it allows");
    Some((word, reason, hint))
}

fn best_exact(dtype: KvDtype) -> f64 {
    let ratios = Rung::EXACT.into_iter().map(|rung| rung.ratio(dtype));
    ratios.fold(1.0, f64::min)
}

fn best_lossy(dtype: KvDtype, accepted_ppm: u32) -> f64 {
    let kept = |rung: &Rung| rung.error_ppm() <= accepted_ppm;
    let ratios = Rung::LOSSY.into_iter().filter(kept);
    let ratios = ratios.map(|rung| rung.ratio(dtype));
    ratios.fold(best_exact(dtype), f64::min)
}

/// Words that nothing heeds.
pub(super) fn advise(loaded: &Loaded, warnings: &mut Vec<Warning>) {
    let settings = &loaded.settings;
    let mut unheeded = |key: &str, message: &str| {
        // What nobody typed needs no word.
        if let Some(origin) = loaded.origins.get(key) {
            warnings.push(warning(key, origin, message));
        }
    };
    let not_quantized = "has no effect: it applies only to quantized blocks (`quantize`, or the strategy `quantized`)";
    let raw = "has no effect: the blocks it applies to are stored raw (see `compress`, or the strategy `compressed`)";
    let none_ahead =
        "has no effect: read-ahead is off on this node (cache.prefetch, cache.prefetch_blocks)";
    for section in sections(settings) {
        if !section.any_service(ServiceStorage::heeds_error) {
            unheeded(&format!("{}.{BITS}", section.path), not_quantized);
            if !section.any_service(ServiceStorage::is_encoded) {
                unheeded(&format!("{}.{RATIO}", section.path), raw);
            }
        }
    }
    for service in settings.services.keys() {
        if !settings.storage(service).heeds_error() {
            unheeded(&format!("services.{service}.error_max"), not_quantized);
        }
        if settings.node_storage().prefetch_blocks() == 0 {
            unheeded(&format!("services.{service}.prefetch_blocks"), none_ahead);
        }
    }
}

fn warning(key: &str, origin: &Origin, message: &str) -> Warning {
    Warning {
        code: "config.no_effect",
        key: key.to_owned(),
        origin: origin.clone(),
        message: message.to_owned(),
        hint: None,
    }
}

#[cfg(test)]
mod tests;
