//! Rewrites tables as people and models type them into what CommonMark reads as the same tables: with blank lines around them, and as
//! wide as their widest row.

use std::ops::Range;

use super::COLUMNS_MAX;
use super::literal::verbatim_ranges;

pub(super) fn set_apart(content: &str) -> String {
    let lines = lines(content);
    let mut rewritten = String::with_capacity(content.len());
    let mut rest = lines.as_slice();
    while let [line, after @ ..] = rest {
        match Table::at(rest) {
            Some((table, after)) => {
                table.write(&mut rewritten);
                rest = after;
            }
            None => {
                rewritten.extend([line.text, "\n"]);
                rest = after;
            }
        }
    }
    rewritten.pop();
    rewritten
}

struct Line<'a> {
    text: &'a str,
    /// Whether it has a `|`, and is no line of code.
    may_be_row: bool,
}

fn lines(content: &str) -> Vec<Line<'_>> {
    let mut verbatim = verbatim_ranges(content).peekable();
    let mut start = 0;
    let lines = content.split('\n').map(|text| {
        let pipes = text.find('|').zip(text.rfind('|'));
        let pipes = pipes.map(|(first, last)| start + first..start + last);
        while verbatim.next_if(|it| it.end <= start).is_some() {}
        start += text.len() + 1;
        let is_code = |pipes: &Range<usize>| {
            let around = verbatim.peek();
            around.is_some_and(|it| it.start <= pipes.start && pipes.end < it.end)
        };
        let may_be_row = pipes.as_ref().map(is_code) == Some(false);
        Line { text, may_be_row }
    });
    lines.collect()
}

impl<'a> Line<'a> {
    /// If the line is a delimiter row such as `|---|:-:|`, the indentation and quotation marks before it.
    fn margin_of_delimiter(&self) -> Option<&'a str> {
        let row = self.text.trim_start_matches([' ', '\t', '>']);
        let is_rule = |cell: &&str| {
            cell.trim_matches(':').split('-').all(str::is_empty) && cell.contains('-')
        };
        let is_delimiter =
            self.may_be_row && !row.starts_with("- ") && cells(row).iter().all(is_rule);
        self.text.strip_suffix(row).filter(|_| is_delimiter)
    }
}

struct Table<'a> {
    margin: &'a str,
    /// What precedes the head, which may be the mark of a list's item.
    first_margin: &'a str,
    head: Vec<&'a str>,
    delimiter: Vec<&'a str>,
    rows: Vec<Vec<&'a str>>,
}

impl<'a> Table<'a> {
    /// The table with which these lines begin, and the lines after it.
    fn at<'l>(lines: &'l [Line<'a>]) -> Option<(Self, &'l [Line<'a>])> {
        let [head, delimiter, after @ ..] = lines else {
            return None;
        };
        let margin = delimiter
            .margin_of_delimiter()
            .filter(|_| head.may_be_row)?;
        let is_margin = |text: &str| text.bytes().all(|it| b" \t>-*+.)0123456789".contains(&it));
        let (first_margin, head) = match head.text.split_at_checked(margin.len()) {
            Some((own, head)) if own == margin || is_margin(own) && head.starts_with('|') => {
                (own, head)
            }
            _ => (margin, head.text.strip_prefix(margin.trim_end())?),
        };
        let mut table = Self {
            margin,
            first_margin,
            head: cells(head),
            delimiter: cells(delimiter.text.trim_prefix(margin)),
            rows: Vec::new(),
        };
        let mut rest = after;
        while let [line, after @ ..] = rest
            && let Some(text) = line.text.strip_prefix(margin.trim_end())
            && line.may_be_row
            && !begins_block(text.trim_start())
        {
            let row = cells(text);
            if after.first().is_some_and(is_long_delimiter) && table.is_followed_by(&row) {
                break;
            }
            // One above the totals only draws a line.
            if !is_long_delimiter(line) {
                table.rows.push(row);
            }
            rest = after;
        }
        Some((table, rest))
    }

    /// Whether a row above a second delimiter row is the head of another table.
    fn is_followed_by(&self, row: &[&str]) -> bool {
        let is_year = |it: &str| it.parse().is_ok_and(|year| (1900..2100).contains(&year));
        let mut values = row
            .iter()
            .map(|it| it.trim_matches(|it: char| !it.is_alphanumeric()));
        let has_figure = values.any(|it| it.starts_with(char::is_numeric) && !is_year(it));
        row.len() != self.head.len() || row.first() == self.head.first() || !has_figure
    }

    fn write(&self, out: &mut String) {
        let filled = |row: &Vec<&str>| {
            row.iter()
                .rposition(|it| !it.is_empty())
                .map_or(0, |it| it + 1)
        };
        let widest = self
            .rows
            .iter()
            .map(filled)
            .fold(self.head.len(), usize::max);
        // One more than the limit is enough for the parser to refuse it.
        let width = widest.min(COLUMNS_MAX + 1);
        let blank = self.margin.trim_end();
        let mut write = |margin: &str, row: &[&str], filler: Option<&str>| {
            out.extend([margin, "|"]);
            for cell in row
                .iter()
                .copied()
                .chain(filler.into_iter().cycle())
                .take(width)
            {
                out.extend([" ", cell, " |"]);
            }
            out.push('\n');
        };
        write(
            &format!("{blank}\n{}", self.first_margin),
            &self.head,
            Some(""),
        );
        write(self.margin, &self.delimiter, Some("---"));
        for row in &self.rows {
            write(self.margin, row, None);
        }
        out.extend([blank, "\n"]);
    }
}

/// `| - | - |` is a row of empty values.
fn is_long_delimiter(line: &Line<'_>) -> bool {
    line.text.contains("--") && line.margin_of_delimiter().is_some()
}

/// Whether a line is a heading, an item or a quoted row, although it has a `|`.
fn begins_block(line: &str) -> bool {
    let (mark, _) = line.split_once(' ').unwrap_or_default();
    let is_number = mark
        .strip_suffix(['.', ')'])
        .is_some_and(|it| it.parse::<u32>().is_ok());
    is_number || matches!(mark, "-" | "*" | "#" | "##" | "###" | "####") || line.starts_with("> |")
}

/// The cells of a row, which has them between the pipes that are not escaped.
fn cells(row: &str) -> Vec<&str> {
    let row = row.trim();
    let mut is_escaped = false;
    let is_border = |letter| {
        let is_border = letter == '|' && !is_escaped;
        is_escaped = letter == '\\';
        is_border
    };
    let mut cells = Vec::from_iter(row.trim_prefix('|').split(is_border).map(str::trim));
    if cells.len() > 1 {
        cells.pop_if(|last| last.is_empty());
    }
    cells
}
