//! Chooses the response language from `Accept-Language`.

use axum::http::HeaderMap;
use ultrakv_config::Words;
use ultrakv_gateway_core::language::{self, Language};
use ultrakv_services::analysis::Tongue;

/// The language that a request prefers.
pub(crate) fn tongue(headers: &HeaderMap) -> Tongue {
    match language::preferred(headers) {
        Language::Spanish => Tongue::Spanish,
        Language::English => Tongue::English,
    }
}

/// The same language for errors.
pub(crate) const fn language(tongue: Tongue) -> Language {
    match tongue {
        Tongue::Spanish => Language::Spanish,
        Tongue::English => Language::English,
    }
}

/// The tag of a language.
pub(crate) const fn tag(tongue: Tongue) -> &'static str {
    match tongue {
        Tongue::Spanish => "es",
        Tongue::English => "en",
    }
}

/// A text in a language.
pub(crate) fn said(words: &Words, tongue: Tongue) -> &str {
    match tongue {
        Tongue::Spanish => &words.es,
        Tongue::English => &words.en,
    }
}
