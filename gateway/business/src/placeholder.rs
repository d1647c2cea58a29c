//! Marks text by the built-in and reference models, which follow no instructions, as a placeholder.

use serde_json::Value;
use ultrakv_config::{ModelSource, Settings};
use ultrakv_services::analysis::OutputLanguage;

const ENGLISH: &str = "This text is a placeholder: the built-in model follows no instructions. For a real model, start the node with \
    `--model` (a folder, or org/name on the Hugging Face hub) or set `model.servers`.";
const SPANISH: &str = "Este texto es de relleno: el modelo incorporado no sigue instrucciones. Para usar un modelo real, arranque el \
    nodo con `--model` (una carpeta, u org/nombre en el hub de Hugging Face) o configure `model.servers`.";

/// Returns the placeholder warning for the configured model's text; `None` for a real model.
pub(crate) fn warning(settings: &Settings, language: OutputLanguage) -> Option<&'static str> {
    let model = &settings.model;
    let is_real = matches!(model.source, ModelSource::Folder(_)) || !model.servers.is_empty();
    (!is_real).then_some(match language {
        OutputLanguage::English => ENGLISH,
        OutputLanguage::Spanish => SPANISH,
    })
}

/// The `warnings` of a stored result, with the placeholder warning in the reader's language.
pub(crate) fn stored_warnings(result: &Value, language: OutputLanguage) -> Vec<&str> {
    let stored = result.get("warnings").and_then(Value::as_array);
    let stored = stored.into_iter().flatten().filter_map(Value::as_str);
    let translated = stored.map(|warning| match (warning, language) {
        (ENGLISH, OutputLanguage::Spanish) => SPANISH,
        _ => warning,
    });
    translated.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_model_folder_or_servers_write_without_a_warning() {
        let warns = |source, servers: &[&str]| {
            let mut settings = Settings::default();
            settings.model.source = source;
            settings.model.servers = servers.iter().map(|name| (*name).to_owned()).collect();
            warning(&settings, OutputLanguage::English).is_some()
        };
        assert!(warns(ModelSource::BuiltIn, &[]));
        assert!(warns(ModelSource::Reference { seed: 1 }, &[]));
        assert!(!warns(ModelSource::BuiltIn, &["gpu"]));
        assert!(!warns(ModelSource::Folder("org/name".into()), &[]));
    }
}
