//! Warnings about generated text, in English and in Spanish. Task records store the English one.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use ultrakv_config::{ModelSource, Settings};
use ultrakv_services::analysis::OutputLanguage;

pub(crate) type Warning = [&'static str; 2];

pub(crate) const PLACEHOLDER: Warning = [
    "This text is a placeholder: the built-in model follows no instructions. For a real model, start the node with \
    `--model` (a folder, or org/name on the Hugging Face hub) or set `model.servers`.",
    "Este texto es de relleno: el modelo incorporado no sigue instrucciones. Para usar un modelo real, arranque el \
    nodo con `--model` (una carpeta, u org/nombre en el hub de Hugging Face) o configure `model.servers`.",
];
pub(crate) const CUT_BY_LENGTH: Warning = [
    "This text is unfinished: it reached its length limit. Raise `max_length` or `length`, or ask for less.",
    "Este texto está inacabado: alcanzó su límite de longitud. Suba `max_length` o `length`, o pida menos.",
];
pub(crate) const CUT_BY_TIME: Warning = [
    "This text is unfinished: its time ran out. Raise `limits.request_timeout` or the step's `timeout`, or ask for less.",
    "Este texto está inacabado: se agotó su tiempo. Suba `limits.request_timeout` o el `timeout` del paso, o pida menos.",
];

pub(crate) const MODEL_DOWN: Warning = [
    "The model server is down, so nothing can be written. Start it, or check `model.servers`.",
    "El servidor del modelo no responde, así que no se puede escribir nada. Arránquelo, o revise `model.servers`.",
];

/// What is percent-encoded in a warning header, besides all that is not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// A warning as the value of a header.
pub(crate) fn header_value(warning: &str) -> String {
    utf8_percent_encode(warning, ESCAPED).to_string()
}

/// Whether the model is the built-in or the reference one, which follow no instructions.
pub(crate) const fn is_placeholder(settings: &Settings) -> bool {
    let model = &settings.model;
    !matches!(model.source, ModelSource::Folder(_)) && model.servers.is_empty()
}

pub(crate) const fn in_language(
    [english, spanish]: Warning,
    language: OutputLanguage,
) -> &'static str {
    match language {
        OutputLanguage::English => english,
        OutputLanguage::Spanish => spanish,
    }
}

/// The `warnings` of a stored result; those about its text in the reader's language.
pub(crate) fn stored_warnings(result: &Value, language: OutputLanguage) -> Vec<&str> {
    let translated = stored(result).map(|it| translate(it, language).unwrap_or(it));
    translated.collect()
}

/// Of a stored result's warnings, those about its text, which hold for a file in any format.
pub(crate) fn text_warnings(
    result: &Value,
    language: OutputLanguage,
) -> impl Iterator<Item = &str> {
    stored(result).filter_map(move |it| translate(it, language))
}

pub(crate) fn has_warning(result: &Value, [english, _]: Warning) -> bool {
    stored(result).any(|it| it == english)
}

fn stored(result: &Value) -> impl Iterator<Item = &str> {
    let stored = result.get("warnings").and_then(Value::as_array);
    stored.into_iter().flatten().filter_map(Value::as_str)
}

pub(crate) fn translate(warning: &str, language: OutputLanguage) -> Option<&'static str> {
    let mut known = [PLACEHOLDER, CUT_BY_LENGTH, CUT_BY_TIME].into_iter();
    Some(in_language(
        known.find(|[english, _]| *english == warning)?,
        language,
    ))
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
            is_placeholder(&settings)
        };
        assert!(warns(ModelSource::BuiltIn, &[]));
        assert!(warns(ModelSource::Reference { seed: 1 }, &[]));
        assert!(!warns(ModelSource::BuiltIn, &["gpu"]));
        assert!(!warns(ModelSource::Folder("org/name".into()), &[]));
    }
}
