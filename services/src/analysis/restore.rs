//! Undoes what copying does to a text: HTML, hyphenation at line ends, invisible characters, ligatures and width forms.

use unicode_normalization::UnicodeNormalization;

/// The elements that can lie within a word, and those whose content is no text.
const INLINE: &str = "a abbr b bdi big cite del em font i ins kbd label mark q s small span strike strong sub sup time tt u wbr";
const HIDDEN: [&str; 3] = ["head", "script", "style"];
/// Other elements. Anything else in angle brackets is text, such as `List<T>` or an e-mail address.
const BLOCKS: &str = "address article aside blockquote body br button caption center code col colgroup dd details div dl dt figcaption \
    figure footer form h1 h2 h3 h4 h5 h6 header hr html iframe img input li link main meta nav noscript o:p ol p path picture pre \
    section source summary svg table tbody td tfoot th thead title tr ul !doctype";

/// The text as its author wrote it, in normal form KC.
#[must_use]
pub fn restored(text: &str) -> String {
    let without_tags = Some(without_tags(text)).filter(|it| !it.trim().is_empty());
    let without_tags = without_tags.as_deref().unwrap_or(text);
    let decoded = html_escape::decode_html_entities(without_tags);
    let mut restored = String::with_capacity(decoded.len());
    let mut is_broken = false;
    for letter in decoded.stream_safe().nfkc() {
        match letter {
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{fe0f}' | '\u{feff}' => {}
            '\n' | '\r' | ' ' if !is_broken => {
                let stem = restored.strip_suffix(['-', '\u{2010}', '\u{ad}']);
                match stem
                    .filter(|stem| stem.ends_with(char::is_alphabetic))
                    .map(str::len)
                {
                    Some(length) => {
                        restored.truncate(length);
                        is_broken = true;
                    }
                    None => restored.push(letter),
                }
            }
            _ if is_broken && letter.is_whitespace() => {}
            _ => {
                restored.push(letter);
                is_broken = false;
            }
        }
    }
    restored.replace('\u{ad}', "")
}

fn without_tags(text: &str) -> String {
    let mut parts = text.split('<');
    let mut kept = parts.next().unwrap_or_default().to_owned();
    let mut hidden = None;
    for part in parts {
        let (tag, after) = part.split_once('>').unwrap_or(("", ""));
        let mut words = tag
            .trim_start_matches('/')
            .split([' ', '\n', '\r', '\t', '/']);
        let name = words.next().unwrap_or_default().to_ascii_lowercase();
        let is_in = |list: &str| list.split_whitespace().any(|it| it == name);
        match hidden {
            Some(open) if tag.starts_with('/') && name == open => hidden = None,
            Some(_) => continue,
            None => {
                hidden = HIDDEN
                    .into_iter()
                    .find(|it| *it == name && !tag.starts_with('/'))
            }
        }
        match (
            is_in(INLINE),
            is_in(BLOCKS) || HIDDEN.contains(&&*name) || tag.starts_with("!--"),
        ) {
            _ if hidden.is_some() => {}
            (true, _) => kept.push_str(after),
            (_, true) => kept.extend([" ", after]),
            _ => kept.extend(["<", part]),
        }
    }
    // A text that only mentions `<script>` keeps all that follows.
    if hidden.is_some() {
        text.to_owned()
    } else {
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_of_copying_are_removed_and_nothing_else() {
        for (copied, expected) in [
            (
                "<p class=\"a\">Espa&ntilde;a <b>fir</b>ma&#33;</p><style>p > a {}</style>",
                " España firma!  ",
            ),
            (
                "a refri- \r\n  gerated of\u{ad}\nﬁce, well-known\n- item -\n5",
                "a refrigerated office, well-known\n- item -\n5",
            ),
            ("Ｍｏｄｅｌ　１２\u{200b}３", "Model 123"),
            (
                "List<T> if a < b, <ana@example.com>",
                "List<T> if a < b, <ana@example.com>",
            ),
            ("appro- ved, appro-<br><ins>ved</ins>", "approved, approved"),
            ("<img src=a>", "<img src=a>"),
            ("Put <script> last.", "Put <script> last."),
        ] {
            assert_eq!(restored(copied), expected);
        }
    }
}
