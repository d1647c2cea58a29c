//! The metrics of what the cache saves the engines.

use ultrakv_cluster::ModelSavings;
use ultrakv_gateway_inference::stats::float;

use super::Exposition;

pub(super) fn write(exposition: &mut Exposition, models: &[ModelSavings]) {
    if models.is_empty() {
        return;
    }
    let mut seconds = Vec::new();
    let mut tokens = Vec::new();
    for row in models {
        let service = ("service", row.service.as_str());
        let model = ("model", row.model.as_str());
        seconds.push((vec![service, model], row.saved_gpu_seconds));
        for (result, count) in [("hit", row.hit_tokens), ("miss", row.missed_tokens)] {
            tokens.push((vec![service, model, ("result", result)], float(count)));
        }
    }
    for (name, samples) in [
        ("ultrakv_saved_gpu_seconds_total", seconds),
        ("ultrakv_engine_tokens_total", tokens),
    ] {
        let samples = samples.iter().map(|(labels, value)| (&labels[..], *value));
        exposition.counters(name, &Vec::from_iter(samples));
    }
}
