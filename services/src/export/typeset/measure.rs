//! Line breaking, and the order of a line's runs.
//!
//! It is first-fit and runs in linear time. A word that is wider than a line is split.

use unicode_bidi::{BidiInfo, Level};
use unicode_normalization::char::is_combining_mark;

use super::font::{Fonts, Glyph, Style};
use crate::export::block::Span;
use crate::export::direction::runs;

/// A word wider than this multiple of the font size, such as a URL, is not kept whole beyond its next hyphen or slash.
pub(super) const COMPOUND_WIDTH_MAX: f32 = 12.0;

/// A run of glyphs in one style.
#[derive(Clone, Debug)]
pub(crate) struct Piece {
    pub(crate) text: String,
    pub(crate) glyphs: Vec<Glyph>,
    pub(crate) width: f32,
    pub(crate) style: Style,
    pub(crate) link: Option<String>,
    pub(crate) strike: bool,
    level: Level,
}

/// One laid-out line of text: its runs of glyphs from left to right, and its width.
#[derive(Clone, Debug, Default)]
pub(crate) struct Line {
    pub(crate) pieces: Vec<Piece>,
    pub(crate) width: f32,
}

/// Breaks spans into lines of at most `width` points, at a font size in points. `face` is used for unstyled text. Pictures are
/// left out.
pub(crate) fn lines(
    spans: &[Span],
    fonts: &Fonts,
    size: f32,
    width: f32,
    face: Style,
    is_rtl: bool,
) -> Vec<Line> {
    let mut breaker = Breaker {
        fonts,
        size,
        width,
        done: Vec::new(),
        line: Line::default(),
        word: Line::default(),
    };
    for (span, level) in runs(spans, is_rtl)
        .iter()
        .filter(|it| it.0.picture().is_none())
    {
        let style = match Style::of(span.look) {
            Style::Regular => face,
            own => own,
        };
        for letter in span.text.chars() {
            match letter {
                '\n' => breaker.newline(),
                '\t' => (0..4).for_each(|_| breaker.letter(' ', style, span, *level)),
                other => breaker.letter(other, style, span, *level),
            }
        }
    }
    let mut lines = breaker.finish();
    lines.iter_mut().for_each(Line::reorder);
    lines
}

impl Line {
    /// Turns reading order into the order from left to right.
    fn reorder(&mut self) {
        if self.pieces.iter().all(|piece| piece.level.is_ltr()) {
            return;
        }
        let levels = Vec::from_iter(self.pieces.iter().map(|piece| piece.level));
        let order = BidiInfo::reorder_visual(&levels).into_iter();
        self.pieces = order
            .filter_map(|at| self.pieces.get(at).cloned())
            .collect();
        for piece in self.pieces.iter_mut().filter(|it| it.level.is_rtl()) {
            piece.glyphs.reverse();
        }
    }
}

/// A bracket as it is drawn in right-to-left text.
fn mirrored(letter: char) -> char {
    let pairs = [['(', ')'], ['[', ']'], ['{', '}'], ['<', '>'], ['«', '»']];
    let mut both_ways = pairs.into_iter().flat_map(|[a, b]| [(a, b), (b, a)]);
    both_ways
        .find(|(one, _)| *one == letter)
        .map_or(letter, |(_, other)| other)
}

struct Breaker<'a> {
    fonts: &'a Fonts,
    size: f32,
    width: f32,
    done: Vec<Line>,
    line: Line,
    /// The word being read, not yet on a line.
    word: Line,
}

impl Breaker<'_> {
    fn letter(&mut self, letter: char, style: Style, span: &Span, level: Level) {
        if let Some(last) = self.word.pieces.last_mut()
            && last.style == Style::Arabic
            && matches!(letter, '\u{200c}' | '\u{200d}')
        {
            // It decides whether its neighbours are joined.
            return last.text.push(letter);
        }
        let letter = if level.is_rtl() {
            mirrored(letter)
        } else {
            letter
        };
        let Some((letter, glyph)) = self.fonts.drawn(style, letter) else {
            return;
        };
        let advance = glyph.advance * self.size;
        if letter == ' ' {
            self.flush_word();
            // A space that does not fit is dropped at the line break. Other spaces are kept, including the indentation of code.
            if self.line.width + advance <= self.width {
                push(&mut self.line, letter, glyph, advance, span, level);
            }
            return;
        }
        if self.may_break_before(letter) {
            self.flush_word();
        }
        if self.word.width + advance > self.width && !self.word.pieces.is_empty() {
            self.flush_word();
            self.newline();
        }
        push(&mut self.word, letter, glyph, advance, span, level);
    }

    /// A word may break after a hyphen or a slash, but a figure such as `-500` or `15/03/2027` only if it is very long.
    fn may_break_before(&self, letter: char) -> bool {
        let last = self.word.pieces.last();
        let follows_mark = last.is_some_and(|piece| piece.text.ends_with(['-', '/']));
        let is_figure = letter.is_numeric() || "_€$£".contains(letter);
        follows_mark && (!is_figure || self.word.width > COMPOUND_WIDTH_MAX * self.size)
    }

    /// Moves the pending word to the current line, or to a new one if it does not fit.
    fn flush_word(&mut self) {
        let mut word = std::mem::take(&mut self.word);
        if word.pieces.is_empty() {
            return;
        }
        for piece in &mut word.pieces {
            if piece.style == Style::Arabic || piece.text.contains(is_combining_mark) {
                piece.glyphs = self
                    .fonts
                    .shape(piece.style, &piece.text, piece.level.is_rtl());
                let width = piece.glyphs.iter().map(|it| it.advance * self.size).sum();
                word.width += width - std::mem::replace(&mut piece.width, width);
            }
        }
        if self.line.width + word.width > self.width && !self.line.pieces.is_empty() {
            self.done.push(std::mem::take(&mut self.line));
        }
        self.line.width += word.width;
        self.line.pieces.extend(word.pieces);
    }

    fn newline(&mut self) {
        self.flush_word();
        self.done.push(std::mem::take(&mut self.line));
    }

    fn finish(mut self) -> Vec<Line> {
        self.flush_word();
        if !self.line.pieces.is_empty() {
            self.done.push(self.line);
        }
        self.done
    }
}

fn push(line: &mut Line, letter: char, glyph: Glyph, advance: f32, span: &Span, level: Level) {
    line.width += advance;
    let continues = line.pieces.last().is_some_and(|last| {
        (last.style, &last.link, last.strike, last.level)
            == (glyph.style, &span.link, span.look.strike, level)
    });
    if !continues {
        line.pieces.push(Piece {
            text: String::new(),
            glyphs: Vec::new(),
            width: 0.0,
            style: glyph.style,
            link: span.link.clone(),
            strike: span.look.strike,
            level,
        });
    }
    if let Some(last) = line.pieces.last_mut() {
        let source = [last.text.len(), last.text.len() + letter.len_utf8()];
        last.text.push(letter);
        last.glyphs.push(Glyph { source, ..glyph });
        last.width += advance;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn broken(text: &str, width: f32) -> Vec<String> {
        let fonts = Fonts::load().expect("our fonts load");
        let span = Span {
            text: text.to_owned(),
            ..Span::default()
        };
        let found = lines(&[span], &fonts, 10.0, width, Style::Regular, false);
        found
            .iter()
            .inspect(|line| assert!(line.width <= width + 0.01, "{line:?}"))
            .map(|line| {
                line.pieces
                    .iter()
                    .map(|piece| piece.text.as_str())
                    .collect()
            })
            .collect()
    }

    #[test]
    fn words_fill_the_line_while_they_fit() {
        assert_eq!(broken("uno dos tres", 1000.0), ["uno dos tres"]);
        assert_eq!(broken("uno dos tres", 42.0), ["uno dos ", "tres"]);
        assert_eq!(broken("uno dos-tres", 45.0), ["uno dos-", "tres"]);
        assert_eq!(broken("uno dos -500", 48.0), ["uno dos ", "-500"]);
        assert_eq!(broken("uno\ndos", 1000.0), ["uno", "dos"]);
        assert_eq!(broken("a\n\nb", 1000.0), ["a", "", "b"]);
        assert!(broken("x", 1000.0).len() == 1 && broken("", 1000.0).is_empty());
    }

    proptest! {
        #[test]
        fn no_letter_is_lost_and_no_line_too_wide(text in "[a-zñ/ -]{0,120}", width in 12.0_f32..200.0) {
            let letters = |text: &str| text.chars().filter(|letter| *letter != ' ').collect::<String>();
            let joined: String = broken(&text, width).concat();
            prop_assert_eq!(letters(&joined), letters(&text));
        }
    }
}
