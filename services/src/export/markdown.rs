//! The Markdown writer. Its output parses back to the same blocks, and text is escaped so that it never becomes markup.

use super::block::{Align, Block, Span, Table};
use super::document::Document;
use super::figures::begins_with_limit;

/// Writes CommonMark with GitHub's tables.
pub(crate) fn write(document: &Document) -> Vec<u8> {
    let mut out = String::new();
    let mut line = |prefix: &str, text: &str| {
        if !text.is_empty() {
            out.push_str(&format!("{prefix}{}\n\n", escape(text)));
        }
    };
    line("", &document.kicker());
    line("# ", document.printed_title());
    line("", &document.byline());
    for section in &document.sections {
        if !section.heading.is_empty() {
            out.push_str(&format!("## {}\n\n", escape(&section.heading)));
        }
        out.push_str(&blocks(&section.blocks));
    }
    if !document.footer.is_empty() {
        out.push_str(&format!("---\n\n{}\n", escape(&document.footer)));
    }
    out.into_bytes()
}

/// Renders document elements as Markdown, each followed by an empty line.
pub(crate) fn blocks(blocks: &[Block]) -> String {
    let mut out = String::new();
    let mut after_list = false;
    for block in blocks {
        let is_list = matches!(block, Block::List { .. });
        if is_list && after_list {
            // Two adjacent lists would merge; an invisible comment separates them.
            out.push_str("<!-- -->\n\n");
        }
        after_list = is_list;
        match block {
            Block::Heading { level, spans: text } => {
                let marks = "#".repeat(usize::from(*level));
                out.push_str(&format!("{marks} {}", spans(text).replace('\n', " ")));
            }
            Block::Paragraph { spans: text } => out.push_str(&spans(text)),
            Block::List { start, items } => out.push_str(&list(*start, items)),
            Block::Quote { blocks: quoted } => {
                let text = blocks_trimmed(quoted);
                // `> 100` would be read as a comparison.
                let first = if begins_with_limit(&text) {
                    ">\n> "
                } else {
                    "> "
                };
                out.push_str(&prefixed(&text, first, "> "));
            }
            Block::Code { language, text } => out.push_str(&code(language.as_deref(), text)),
            Block::Table(table) => out.push_str(&rows(table)),
            Block::Rule => out.push_str("---"),
        }
        out.push_str("\n\n");
    }
    out
}

fn blocks_trimmed(inner: &[Block]) -> String {
    blocks(inner).trim_end_matches('\n').to_owned()
}

fn prefixed(text: &str, first: &str, others: &str) -> String {
    let lines = text.split('\n').enumerate().map(|(number, line)| {
        let prefix = if number == 0 { first } else { others };
        // Trim the prefix on empty lines only, since whitespace on other lines is significant.
        let prefix = if line.is_empty() {
            prefix.trim_end()
        } else {
            prefix
        };
        format!("{prefix}{line}")
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn list(start: Option<u64>, items: &[Vec<Block>]) -> String {
    let items = (start.unwrap_or(1)..).zip(items).map(|(number, item)| {
        let mark = if start.is_some() {
            format!("{number}. ")
        } else {
            "- ".to_owned()
        };
        prefixed(&blocks_trimmed(item), &mark, &" ".repeat(mark.len()))
    });
    items.collect::<Vec<_>>().join("\n")
}

fn code(language: Option<&str>, text: &str) -> String {
    let fence = "`".repeat(longest_run(text).max(2) + 1);
    // Omit a language name with markup characters, which would break the fence line.
    let language = language
        .filter(|language| !language.contains(['`', '\\', '&']))
        .unwrap_or_default();
    format!("{fence}{language}\n{text}\n{fence}")
}

fn longest_run(text: &str) -> usize {
    let mut run = 0;
    let mut longest = 0;
    for letter in text.chars() {
        run = if letter == '`' { run + 1 } else { 0 };
        longest = longest.max(run);
    }
    longest
}

fn rows(table: &Table) -> String {
    let row = |cells: &[Vec<Span>]| {
        let cells = cells.iter().map(|cell| {
            // A row must be one line, and a `|` within code would end the cell.
            let one_line = |span: &Span| {
                let text = span.text.replace('\n', " ");
                let text = if span.look.code {
                    text.replace('|', "\\|")
                } else {
                    text
                };
                Span {
                    text,
                    ..span.clone()
                }
            };
            spans(&cell.iter().map(one_line).collect::<Vec<_>>())
        });
        format!("| {} |", cells.collect::<Vec<_>>().join(" | "))
    };
    let rule = table.columns.iter().map(|align| match align {
        Align::Start => "---",
        Align::Center => ":-:",
        Align::End => "--:",
    });
    let rule = format!("| {} |", rule.collect::<Vec<_>>().join(" | "));
    let lines = [row(&table.head), rule]
        .into_iter()
        .chain(table.rows.iter().map(|cells| row(cells)));
    lines.collect::<Vec<_>>().join("\n")
}

fn spans(spans: &[Span]) -> String {
    let mut out = String::new();
    for span in spans {
        if let Some(address) = span.picture() {
            let description = escape(&span.text.replace('\n', " "));
            out.push_str(&format!("![{description}]({address})"));
            continue;
        }
        // Emphasis markers must touch the text, so whitespace at a span's ends goes outside them.
        let from_start = span.text.trim_start();
        let inner = from_start.trim_end();
        let lead = &span.text[..span.text.len() - from_start.len()];
        let tail = &from_start[inner.len()..];
        out.push_str(&breaks(lead));
        if !inner.is_empty() {
            out.push_str(&styled(inner, span));
        }
        out.push_str(&breaks(tail));
    }
    out
}

fn breaks(text: &str) -> String {
    text.replace('\n', "\\\n")
}

fn styled(inner: &str, span: &Span) -> String {
    let mut text = if span.look.code {
        let fence = "`".repeat(longest_run(inner) + 1);
        let pad = if inner.starts_with('`') || inner.ends_with('`') {
            " "
        } else {
            ""
        };
        format!("{fence}{pad}{}{pad}{fence}", inner.replace('\n', " "))
    } else {
        breaks(&escape(inner))
    };
    for (applies, mark) in [
        (span.look.strike, "~~"),
        (span.look.emphasis, "*"),
        (span.look.strong, "**"),
    ] {
        if applies {
            text = format!("{mark}{text}{mark}");
        }
    }
    match &span.link {
        Some(link) => format!("[{text}](<{link}>)"),
        None => text,
    }
}

/// Escapes Markdown syntax with backslashes, including characters that are special only at the start of a line.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut line_start = true;
    let mut number = false;
    for letter in text.chars() {
        let anywhere = matches!(
            letter,
            '\\' | '`' | '*' | '_' | '[' | ']' | '<' | '>' | '~' | '&' | '|' | '!'
        );
        let at_start = line_start && matches!(letter, '#' | '+' | '-' | '=' | ':');
        let after_number = number && matches!(letter, '.' | ')');
        if anywhere || at_start || after_number {
            out.push('\\');
        }
        out.push(letter);
        number = letter.is_ascii_digit() && (line_start || number);
        line_start = letter == '\n' || (line_start && letter == ' ');
    }
    out
}
