//! Recognizes the YAML or TOML that site generators put before a Markdown text.

/// The text after its front matter. A slide or the head of a memo between two rules is none.
pub(crate) fn without_front_matter(content: &str) -> &str {
    let text = content.trim_start_matches(['\u{feff}', '\n']);
    after(text, "---", ':')
        .or_else(|| after(text, "+++", '='))
        .unwrap_or(content)
}

fn after<'a>(text: &'a str, fence: &str, assignment: char) -> Option<&'a str> {
    let (first, mut rest) = text.split_once('\n')?;
    if first.trim_end() != fence {
        return None;
    }
    let mut has_field = false;
    while !rest.is_empty() {
        let (line, below) = rest.split_once('\n').unwrap_or((rest, ""));
        rest = below;
        if [fence, "..."].contains(&line.trim_end()) {
            return has_field.then_some(rest);
        }
        if line.starts_with("##") || !has_field && line.starts_with("- ") {
            return None;
        }
        if line.is_empty() || line.starts_with([' ', '\t', '-', '#', '[', ']']) {
            continue;
        }
        let key = line.split_once(assignment)?.0.trim_end();
        if key.split(' ').count() > 2 {
            return None;
        }
        // People capitalize their labels.
        has_field |=
            key == "Title" || key.starts_with(char::is_lowercase) && !key.starts_with("http");
    }
    None
}
