//! Reads the HTML within Markdown. Comments and known tags are dropped, and their effect on the text is kept where the formats have it.
//!
//! Other tags stay text, since they are placeholders such as `<NAME>`, or scripts. So does a known one that is never closed, such as
//! `<address>`.

use std::collections::BTreeSet;

use super::Reader;

/// Tags that need no end tag.
const UNPAIRED: &str = "br col hr img li p td th tr wbr";
/// Tags that begin a line.
const BLOCKS: &str = "address article aside blockquote body caption center dd details div dl dt figcaption figure footer h1 h2 h3 h4 h5 h6 \
    header hr html li main nav ol p pre section summary table tbody tfoot thead tr ul";
const INLINE: &str = "a abbr b big cite code colgroup del dfn em font i ins kbd label mark picture q s samp small span strike strong sub \
    sup time tt u var audio button head iframe input link meta source title video";
/// Tags that are dropped with their content.
const HIDDEN: [[&str; 2]; 2] = [["<!--", "-->"], ["<style", "</style>"]];

fn lists(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| it == name)
}

fn name_at(text: &str) -> String {
    let name = text
        .split(|it: char| it.is_whitespace() || matches!(it, '/' | '>'))
        .next();
    name.unwrap_or_default().to_ascii_lowercase()
}

/// The names of a text's end tags.
pub(super) fn closed_tags(content: &str) -> BTreeSet<String> {
    content.split("</").skip(1).map(name_at).collect()
}

/// The tag with which a text begins, without its brackets, and the rest. A search ends at the next `<`, so all take linear time.
fn split_tag(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('<')?;
    let mut is_quoted = false;
    for (at, letter) in inner.char_indices() {
        match letter {
            '<' => return None,
            '"' => is_quoted = !is_quoted,
            '>' if !is_quoted => return inner.get(..at).zip(inner.get(at + 1..)),
            _ => {}
        }
    }
    None
}

impl Reader<'_> {
    fn without_hidden(&mut self, html: &str, [start, end]: [&str; 2]) -> String {
        let mut visible = String::new();
        let mut rest = html;
        while let Some((before, from_start)) = rest.split_once(start)
            && let Some((hidden, after)) = from_start.split_once(end)
        {
            visible.push_str(before);
            self.leave_out(hidden);
            rest = after;
        }
        visible + rest
    }

    pub(super) fn read_html(&mut self, html: &str) {
        let mut visible = html.to_owned();
        for ends in HIDDEN {
            visible = self.without_hidden(&visible, ends);
        }
        let mut rest = visible.as_str();
        while let Some(at) = rest.find('<') {
            let (text, tagged) = rest.split_at(at);
            self.push_html_text(text);
            match split_tag(tagged).filter(|(tag, _)| self.is_known(tag)) {
                Some((tag, after)) => {
                    // The items of a list lose the numbers that its tags give them.
                    if !lists("ol li", &name_at(tag)) {
                        self.leave_out(tag);
                    }
                    self.apply_tag(tag);
                    rest = after;
                }
                None => {
                    self.stats.html += 1;
                    self.push("<");
                    rest = tagged.strip_prefix('<').unwrap_or_default();
                }
            }
        }
        self.push_html_text(rest);
    }

    fn is_known(&self, tag: &str) -> bool {
        let name = name_at(tag.trim_start_matches('/'));
        let mut further_words = tag.split_whitespace().skip(1);
        // As in `<HR Manager>`.
        if !tag.contains('=')
            && further_words.any(|word| !lists("/ controls hidden noshade nowrap open", word))
        {
            return false;
        }
        let is_markup = self.closed_tags.contains(&name) || tag.contains('=') || tag.ends_with('/');
        lists(UNPAIRED, &name) || is_markup && (lists(BLOCKS, &name) || lists(INLINE, &name))
    }

    fn apply_tag(&mut self, tag: &str) {
        let is_start = !tag.starts_with('/');
        let nest = |depth: usize| {
            if is_start {
                depth + 1
            } else {
                depth.saturating_sub(1)
            }
        };
        match name_at(tag.trim_start_matches('/')).as_str() {
            "b" | "strong" => self.strong = nest(self.strong),
            "i" | "em" => self.emphasis = nest(self.emphasis),
            "s" | "del" | "strike" => self.strike = nest(self.strike),
            "br" => self.push("\n"),
            "a" => self.stats.links_dropped += usize::from(tag.contains("href=")),
            "img" if is_start => {
                self.stats.pictures += 1;
                let description = tag
                    .split_once("alt=\"")
                    .and_then(|(_, rest)| rest.split('"').next());
                self.push_html_text(description.unwrap_or_default());
            }
            // Without a mark, their digits would join those before them.
            "sup" if is_start && self.ends_with_digit() => self.index_mark = Some('^'),
            "sub" if is_start && self.ends_with_digit() => self.index_mark = Some('_'),
            "td" | "th" if is_start && !self.is_at_line_start() => self.push(" | "),
            name if lists(BLOCKS, name) && !self.is_at_line_start() => self.push("\n"),
            _ => {}
        }
        self.update_style();
    }

    fn push_html_text(&mut self, text: &str) {
        let text = match text.trim_start() {
            trimmed if self.is_at_line_start() => trimmed,
            "" if !text.is_empty() => " ",
            _ => text,
        };
        self.push(&super::super::clean::text(
            &html_escape::decode_html_entities(text),
        ));
    }

    fn is_at_line_start(&self) -> bool {
        self.spans
            .last()
            .is_none_or(|span| span.text.ends_with('\n'))
    }

    fn ends_with_digit(&self) -> bool {
        self.spans
            .last()
            .is_some_and(|span| span.text.ends_with(|it: char| it.is_ascii_digit()))
    }
}
