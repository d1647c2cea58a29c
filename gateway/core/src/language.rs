//! Selects the language of a response from `Accept-Language`.

use axum::http::{HeaderMap, header};

/// A language that errors are written in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Language {
    /// English, the default.
    English,
    /// Spanish.
    Spanish,
}

/// Reads `Accept-Language`: returns Spanish if the caller prefers it to English, and English otherwise.
///
/// # Source
/// RFC 9110, section 12.5.4.
pub fn preferred(headers: &HeaderMap) -> Language {
    let mut spanish = 0.0_f32;
    let mut english = 0.0_f32;
    let values = headers.get_all(header::ACCEPT_LANGUAGE).iter();
    for range in values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','))
    {
        let (tag, weight) = range.split_once(';').unwrap_or((range, ""));
        let weight = weight.trim().strip_prefix("q=").unwrap_or("1");
        let weight = weight.parse().unwrap_or(0.0_f32);
        let language = tag.trim().split('-').next().unwrap_or_default();
        if language.eq_ignore_ascii_case("es") {
            spanish = spanish.max(weight);
        } else if language.eq_ignore_ascii_case("en") || language == "*" {
            english = english.max(weight);
        }
    }
    if spanish > english {
        Language::Spanish
    } else {
        Language::English
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn preferred_language_is_selected_with_english_as_the_default() {
        let check = |sent: Option<&'static str>, expected: Language| {
            let sent = sent.map(|text| (header::ACCEPT_LANGUAGE, HeaderValue::from_static(text)));
            let headers: HeaderMap = sent.into_iter().collect();
            assert_eq!(preferred(&headers), expected, "{headers:?}");
        };
        check(None, Language::English);
        check(Some("es"), Language::Spanish);
        check(Some("ES-mx, en;q=0.8"), Language::Spanish);
        check(Some("en, es;q=0.9"), Language::English);
        check(Some("fr, es;q=0.5, en;q=0.3"), Language::Spanish);
        check(Some("de"), Language::English);
        check(Some("es;q=0"), Language::English);
        check(Some("es;q=x, ;;,"), Language::English);
    }
}
