//! Stop sequences: detects them across pieces, and holds back text that could be the start of one.

/// Detects stop sequences in text that arrives in pieces.
#[derive(Debug, Default)]
pub(crate) struct StopFilter {
    stops: Vec<String>,
    /// Held-back text that may be the start of a stop sequence.
    held: String,
}

/// The result of filtering one piece of text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Filtered {
    /// Text that is safe to emit: it precedes any stop sequence.
    pub(crate) emit: String,
    /// Whether a stop sequence matched; nothing more may be emitted then.
    pub(crate) stopped: bool,
}

impl StopFilter {
    /// Creates a filter for these stop sequences.
    pub(crate) fn new(stops: Vec<String>) -> Self {
        Self {
            stops,
            held: String::new(),
        }
    }

    /// Filters the next piece. If several stop sequences match, the one that begins first wins.
    pub(crate) fn push(&mut self, piece: &str) -> Filtered {
        self.held.push_str(piece);
        if let Some(at) = self
            .stops
            .iter()
            .filter_map(|stop| self.held.find(stop.as_str()))
            .min()
        {
            self.held.truncate(at);
            return Filtered {
                emit: core::mem::take(&mut self.held),
                stopped: true,
            };
        }
        let keep = self
            .stops
            .iter()
            .map(|stop| overlap(&self.held, stop))
            .max()
            .unwrap_or(0);
        let rest = self.held.split_off(self.held.len() - keep);
        Filtered {
            emit: core::mem::replace(&mut self.held, rest),
            stopped: false,
        }
    }

    /// Ends the text, and returns the held-back part, which was not a stop sequence.
    pub(crate) fn finish(&mut self) -> String {
        core::mem::take(&mut self.held)
    }
}

/// Returns the byte length of the longest suffix of `text` that is a proper prefix of `stop`.
fn overlap(text: &str, stop: &str) -> usize {
    let beginnings = stop.char_indices().map(|(at, _)| at).filter(|at| *at > 0);
    beginnings
        .filter(|at| {
            stop.get(..*at)
                .is_some_and(|beginning| text.ends_with(beginning))
        })
        .max()
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(stops: &[&str], pieces: &[&str]) -> (String, bool) {
        let mut filter = StopFilter::new(stops.iter().map(|stop| (*stop).to_owned()).collect());
        let mut text = String::new();
        for piece in pieces {
            let filtered = filter.push(piece);
            text.push_str(&filtered.emit);
            if filtered.stopped {
                return (text, true);
            }
        }
        (text + &filter.finish(), false)
    }

    #[test]
    fn stop_texts_are_found_across_pieces_and_not_emitted() {
        for (stops, pieces, text, stopped) in [
            (&["END"][..], &["abE", "N", "Dcd"][..], "ab", true),
            (&["END"], &["abE", "N", "X"], "abENX", false),
            (&["END"], &["abEN"], "abEN", false),
            (&["bc", "abcd"], &["xab", "cd"], "x", true),
            (&["aab"], &["aa", "ab"], "a", true),
            (&["\u{e9}t\u{e9}"], &["l'\u{e9}", "t\u{e9}!"], "l'", true),
            (&[], &["a", "b"], "ab", false),
        ] {
            assert_eq!(
                run(stops, pieces),
                (text.to_owned(), stopped),
                "{stops:?} {pieces:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn pieces_do_not_matter(text in "[ab]{0,20}", stop in "[ab]{1,4}") {
            let letters: Vec<String> = text.chars().map(String::from).collect();
            let letters: Vec<&str> = letters.iter().map(String::as_str).collect();
            let expected = match text.find(&stop) {
                Some(at) => (text[..at].to_owned(), true),
                None => (text.clone(), false),
            };
            prop_assert_eq!(run(&[&stop], &letters), expected.clone());
            prop_assert_eq!(run(&[&stop], &[&text]), expected);
        }
    }
}
