//! What a caller has said about how numbers and dates are written.

use serde::{Deserialize, Serialize};

const COMMA_LANGUAGES: &str =
    "bg ca cs da de el eu fi fr gl hr hu id it nb nl no pl pt ro ru sk sl sv tr uk vi";
const POINT_LANGUAGES: &str = "en he hi ja ko ms th zh";
const SPANISH_COMMA_REGIONS: &str = "ar bo cl co cr ec es gq py uy ve";
const SPANISH_POINT_REGIONS: &str = "do gt hn mx ni pa pe pr sv us";
/// Regions in which both orders of day and month are common.
const MIXED_DATE_REGIONS: &str = "ca pa ph pr us za";

/// The caller's locale. A language that was guessed from a text is never part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Locale {
    /// The language tag that the caller gave for this document.
    pub given: Option<String>,
    /// The tag that the caller generally prefers, as a browser sends it.
    pub preferred: Option<String>,
}

impl Locale {
    /// Creates a locale from its tags.
    #[must_use]
    pub const fn new(given: Option<String>, preferred: Option<String>) -> Self {
        Self { given, preferred }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DateOrder {
    DayFirst,
    MonthFirst,
}

/// The language and the region of a tag, in lower case. The region may be empty.
pub(super) fn split(tag: &str) -> (String, String) {
    let mut parts = tag.split(['-', '_']).map(str::to_ascii_lowercase);
    let language = parts.next().unwrap_or_default();
    // A script has four letters.
    let region = parts.find(|part| part.len() != 4);
    (language, region.unwrap_or_default())
}

fn lists(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| it == name)
}

/// The decimal mark, if all who use this tag agree on it.
pub(super) fn decimal_mark(tag: &str) -> Option<char> {
    let (language, region) = split(tag);
    match (language.as_str(), region.as_str()) {
        ("es", region) if lists(SPANISH_COMMA_REGIONS, region) => Some(','),
        ("es", region) if lists(SPANISH_POINT_REGIONS, region) => Some('.'),
        ("de" | "it", "ch" | "li") => Some('.'),
        ("fr", "ch") | ("en", "za") => None,
        (language, _) if lists(COMMA_LANGUAGES, language) => Some(','),
        ("en", region) if lists(COMMA_LANGUAGES, region) && region != "ca" => None,
        (language, _) => lists(POINT_LANGUAGES, language).then_some('.'),
    }
}

/// The order of day and month, if all who use this tag agree on it.
pub(super) fn date_order(tag: &str) -> Option<DateOrder> {
    let (language, region) = split(tag);
    match (language.as_str(), region.as_str()) {
        ("en", "us") => Some(DateOrder::MonthFirst),
        (_, region) if lists(MIXED_DATE_REGIONS, region) => None,
        ("en", "") => None,
        ("en" | "es", _) => Some(DateOrder::DayFirst),
        (language, _) => lists(COMMA_LANGUAGES, language).then_some(DateOrder::DayFirst),
    }
}
