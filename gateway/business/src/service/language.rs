//! Chooses the response language from `Accept-Language`.

use axum::http::{HeaderMap, header};
use ultrakv_config::LocalizedText;
use ultrakv_gateway_core::language::{self, Language};
use ultrakv_services::analysis::OutputLanguage;

/// The language that a request prefers.
pub(crate) fn preferred_language(headers: &HeaderMap) -> OutputLanguage {
    match language::preferred(headers) {
        Language::Spanish => OutputLanguage::Spanish,
        Language::English => OutputLanguage::English,
    }
}

/// As [`preferred_language`], but `None` unless English or Spanish is the request's first choice.
pub(crate) fn named_language(headers: &HeaderMap) -> Option<OutputLanguage> {
    let preferred = preferred_language(headers);
    let language = first_choice(headers)?.split('-').next()?;
    language
        .eq_ignore_ascii_case(tag(preferred))
        .then_some(preferred)
}

/// The tag that a request prefers, such as `es-MX`.
pub(crate) fn first_choice(headers: &HeaderMap) -> Option<&str> {
    const TAG_BYTES_MAX: usize = 35;
    let ranges = headers
        .get(header::ACCEPT_LANGUAGE)?
        .to_str()
        .ok()?
        .split(',');
    let weight = |range: &str| {
        range
            .split_once("q=")
            .map_or(1.0, |(_, it)| it.trim().parse().unwrap_or(0.0_f32))
    };
    let first = ranges.min_by(|a, b| weight(b).total_cmp(&weight(a)))?;
    Some(first.split(';').next()?.trim()).filter(|tag| tag.len() <= TAG_BYTES_MAX)
}

/// Converts a text language into the language type of errors.
pub(crate) const fn language(text_language: OutputLanguage) -> Language {
    match text_language {
        OutputLanguage::Spanish => Language::Spanish,
        OutputLanguage::English => Language::English,
    }
}

/// The language tag, such as `en`, of an output language.
pub(crate) const fn tag(text_language: OutputLanguage) -> &'static str {
    match text_language {
        OutputLanguage::Spanish => "es",
        OutputLanguage::English => "en",
    }
}

/// Selects the version of a text in a language.
pub(crate) fn localized(text: &LocalizedText, text_language: OutputLanguage) -> &str {
    match text_language {
        OutputLanguage::Spanish => &text.es,
        OutputLanguage::English => &text.en,
    }
}
