//! "Did you mean" suggestions: finds the known word closest in spelling to a given one.

/// Minimum similarity for a word to count as a typo of another.
const SIMILARITY_MIN: f64 = 0.75;

/// Returns the most similar of `known`, ignoring case, if any is similar enough. The first wins a tie.
#[must_use]
pub fn closest<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase();
    let mut best: Option<(f64, &str)> = None;
    for word in known {
        let score = strsim::normalized_damerau_levenshtein(&typed, &word.to_lowercase());
        if score >= SIMILARITY_MIN && best.is_none_or(|(found, _)| score > found) {
            best = Some((score, word));
        }
    }
    best.map(|(_, word)| word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_recognised_and_unrelated_names_are_not() {
        let known = ["max_tokens", "max_memory_mb", "block_size"];
        assert_eq!(closest("max_token", known), Some("max_tokens"));
        assert_eq!(closest("maxtokens", known), Some("max_tokens"));
        assert_eq!(closest("blok_size", known), Some("block_size"));
        assert_eq!(closest("MAX_TOKENS", known), Some("max_tokens"));
        assert_eq!(closest("colour", known), None);
    }
}
