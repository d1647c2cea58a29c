//! Finds the document in a model's output.

use ultrakv_base::DebugUnwrap as _;

mod language;
mod title;

pub use self::language::{language_name, tag_of};
pub(crate) use self::title::{has_salutation, without_title};
pub use self::title::{title, working_title};

/// The tags around a model's reasoning.
const THINKING: [(&str, &str); 5] = [
    ("<thought>", "</thought>"),
    ("<think>", "</think>"),
    ("<thinking>", "</thinking>"),
    ("<reasoning>", "</reasoning>"),
    ("[THINK]", "[/THINK]"),
];
const FENCES: [&str; 2] = ["```", "~~~"];
/// The last words of a text that was cut off, in English and Spanish.
const OPEN_WORDS: &str = "a an and are as by for from is of or that the to will with al con de del el en la las los para por que un una y";

/// A model's output without its reasoning and without a code fence around the whole. Other text is returned as it is.
#[must_use]
pub fn clean(output: &str) -> String {
    let text = after_thinking(output).unwrap_or_default();
    without_later_thinking(&unfenced(text).unwrap_or_else(|| text.to_owned()))
}

/// Whether a text ends with a word that no sentence ends with.
pub(crate) fn ends_with_open_word(text: &str) -> bool {
    let last = text.split_whitespace().next_back();
    OPEN_WORDS.split(' ').any(|word| Some(word) == last)
}

/// The opening tag with which a chat template has begun the model's reasoning, if it has.
#[must_use]
pub fn opened_thinking(prompt: &str) -> Option<&'static str> {
    let mut opening = THINKING.into_iter().map(|(open, _)| open);
    opening.find(|open| prompt.trim_end().ends_with(open))
}

/// The text after the reasoning; `None` while that has not ended.
fn after_thinking(mut text: &str) -> Option<&str> {
    for (open, close) in THINKING {
        while let Some(inside) = text.trim_start().strip_prefix(open) {
            text = inside.split_once(close)?.1.trim_start();
        }
        // The opening tag may have been in the prompt. A text that only mentions the closing one has it after a word or in quotes.
        if let Some((before, after)) = text.split_once(close)
            && !before.contains(open)
            && !before.ends_with(['`', '"', '(', '“'])
            && !before
                .strip_suffix(' ')
                .is_some_and(|it| it.ends_with(char::is_alphanumeric))
        {
            text = after.trim_start();
        }
    }
    Some(text)
}

/// Removes the reasoning that begins a later line outside a listing.
fn without_later_thinking(mut text: &str) -> String {
    let mut kept = String::new();
    let mut is_code = false;
    let mut tags = Vec::from(THINKING);
    while let Some(line) = text.split_inclusive('\n').next() {
        is_code ^= fence_label(line).is_some();
        if let Some(at) = tags
            .iter()
            .position(|(open, _)| !is_code && line.starts_with(open))
        {
            match tags.get(at).and_then(|(_, close)| text.split_once(close)) {
                Some((_, after)) => text = after.trim_start(),
                None => _ = tags.remove(at),
            }
            continue;
        }
        kept.push_str(line);
        text = text.strip_prefix(line).unwrap_or_default();
    }
    kept
}

fn fence_label(line: &str) -> Option<String> {
    let label = FENCES.iter().find_map(|fence| line.strip_prefix(fence))?;
    Some(
        label
            .trim_start_matches(['`', '~'])
            .trim()
            .to_ascii_lowercase(),
    )
}

fn unfenced(text: &str) -> Option<String> {
    let mut lines = Vec::from_iter(text.trim().lines());
    let start = lines.iter().position(|line| fence_label(line).is_some())?;
    let opening = fence_label(lines.get(start)?)?;
    let is_markdown = matches!(&*opening, "markdown" | "md");
    let is_plain = matches!(&*opening, "" | "text" | "txt" | "plaintext");
    let has_title = lines.get(start + 1).is_some_and(|it| it.starts_with("# "));
    let is_announced =
        matches!(lines.get(..start)?, [remark] | [remark, ""] if remark.ends_with([':', '.', '!']));
    (is_announced && (is_markdown || is_plain && has_title)
        || start == 0 && (is_markdown || is_plain))
        .then_some(())?;
    lines.drain(..=start);
    if let Some(text) = lines
        .last()
        .and_then(|it| it.strip_suffix("```"))
        .filter(|it| !it.is_empty() && !it.contains("``") && !it.ends_with('`'))
    {
        lines.pop();
        lines.extend([text, "```"]);
    }
    let fences = Vec::from_iter(
        lines
            .iter()
            .enumerate()
            .filter_map(|(at, line)| Some((at, fence_label(line)?))),
    );
    // The fences inside come in pairs, so an even number means that the text was cut off.
    if let Some((last, _)) = fences
        .last()
        .filter(|(_, label)| fences.len() % 2 == 1 && label.is_empty())
    {
        let has_bare_pair = fences
            .iter()
            .step_by(2)
            .any(|(at, label)| at != last && label.is_empty());
        // Otherwise the text only begins with a listing.
        (is_markdown || last + 1 == lines.len() && !has_bare_pair).then_some(())?;
        lines.remove(*last);
    }
    Some(lines.join("\n").trim().to_owned())
}

/// Cleans an output while it is generated. What may be reasoning or a fence is held back.
#[derive(Clone, Debug, Default)]
pub struct Cleaner {
    output: String,
    /// The text that was passed on.
    passed: String,
    /// Where the output that is not yet passed on begins.
    pending: usize,
}

impl Cleaner {
    /// Adds a piece of the output, and returns the text that can be passed on.
    pub fn push(&mut self, piece: &str) -> &str {
        self.output.push_str(piece);
        let before = self.passed.len();
        let may_begin = |text: &str, mark: &str| text.starts_with(mark) || mark.starts_with(text);
        let may_think = |text: &str| THINKING.iter().any(|(open, _)| may_begin(text, open));
        if before == 0 {
            let text = after_thinking(&self.output).unwrap_or_default();
            if may_think(text.trim_start())
                || FENCES.iter().any(|it| may_begin(text.trim_start(), it))
            {
                return "";
            }
            self.pending = self.output.len() - text.len();
        }
        for line in self
            .output
            .get(self.pending..)
            .debug_unwrap_or_default()
            .split_inclusive('\n')
        {
            if self.passed.ends_with('\n') && may_think(line) {
                break;
            }
            self.passed.push_str(line);
            self.pending += line.len();
        }
        self.passed.get(before..).debug_unwrap_or_default()
    }

    /// The output so far.
    #[must_use]
    pub fn output(&self) -> &str {
        &self.output
    }

    /// The end of the cleaned `text` that was not passed on.
    #[must_use]
    pub fn rest<'a>(&self, text: &'a str) -> &'a str {
        text.strip_prefix(&self.passed).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEANED: [(&str, &str); 15] = [
        (
            "Sure.\n<think>Hm.</think>\nDear <b>Ana</b>,",
            "Sure.\nDear <b>Ana</b>,",
        ),
        (
            "See\n```\n<think>a</think>\n```",
            "See\n```\n<think>a</think>\n```",
        ),
        (
            "It ends with </think>\n\n<think> opens.",
            "It ends with </think>\n\n<think> opens.",
        ),
        ("~~~markdown\n# Plan\n~~~", "# Plan"),
        ("```\n# Plan\nText.```", "# Plan\nText."),
        ("```md\n# Plan\n```sh\nls", "# Plan\n```sh\nls"),
        ("<think>\nHm.\n</think>\n\nDear Ana,", "Dear Ana,"),
        (" [THINK]Hm.[/THINK]Dear Ana,", "Dear Ana,"),
        ("<think>\nStill thinking", ""),
        ("<think>Hm.</think>\n```markdown\n# Plan\n```", "# Plan"),
        (
            "```\n# Plan\n```sh\nls\n```\nEnd.\n```\n",
            "# Plan\n```sh\nls\n```\nEnd.",
        ),
        ("```md\n# Plan\n\nCut of", "# Plan\n\nCut of"),
        (
            "```\nls\n```\nor\n```\ndir\n```",
            "```\nls\n```\nor\n```\ndir\n```",
        ),
        ("```python\nprint()\n```", "```python\nprint()\n```"),
        (
            " <b>Models</b> end with </think> and go on. ",
            " <b>Models</b> end with </think> and go on. ",
        ),
    ];

    #[test]
    fn reasoning_and_an_enclosing_fence_are_removed() {
        let others = [
            ("Hm.\n</think>", ""),
            ("Hm.</think>Dear Ana,", "Dear Ana,"),
            ("Sure!\n```\n# Plan\n```", "# Plan"),
            (
                "The prompt opened this.\n</think>\n\nDear Ana,",
                "Dear Ana,",
            ),
            (
                "Here it is:\n\n```markdown\n# Plan\n```\nMore.",
                "# Plan\nMore.",
            ),
        ];
        for (output, expected) in CLEANED.into_iter().chain(others) {
            assert_eq!(clean(output), expected, "{output:?}");
        }
    }

    #[test]
    fn a_stream_is_cleaned_however_it_is_cut() {
        for (output, expected) in CLEANED {
            for size in 1..9 {
                let (mut cleaner, mut passed) = (Cleaner::default(), String::new());
                for piece in output.as_bytes().chunks(size) {
                    passed.push_str(cleaner.push(str::from_utf8(piece).unwrap()));
                }
                assert_eq!(passed + cleaner.rest(&clean(output)), expected, "{size}");
            }
        }
        assert_eq!(Cleaner::default().push("Dear"), "Dear");
    }
}
