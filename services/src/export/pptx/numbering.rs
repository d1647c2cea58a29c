//! Decides which numbers of a text can be automatic. The others are written as text.
//!
//! `LibreOffice` never lowers an automatic number within one text: it counts on, whatever a later list starts at.

use super::arrange::Mark;

/// The highest automatic number (`ST_TextBulletStartAtNum`).
const NUMBER_MAX: u64 = 32_767;

/// The state of each level of a text, down to that of the last paragraph.
#[derive(Default)]
pub(super) struct Numbering(Vec<Level>);

#[derive(Clone, Default)]
struct Level {
    /// The first number of the list that the last paragraph belongs to.
    first: Option<u64>,
    highest: u64,
}

impl Numbering {
    /// Takes the next paragraph. If its number is automatic, returns its `startAt`, which is the same throughout a list.
    pub(super) fn next(&mut self, level: u8, mark: Option<Mark>) -> Option<u64> {
        self.0.resize(usize::from(level) + 1, Level::default());
        let level = self.0.last_mut()?;
        match mark {
            Some(Mark::Number(number)) if level.highest < number && number <= NUMBER_MAX => {
                if level.first.is_none() || number != level.highest + 1 {
                    level.first = Some(number);
                }
                level.highest = number;
            }
            _ => level.first = None,
        }
        level.first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_above_the_earlier_ones_of_its_level_is_automatic() {
        let mut numbering = Numbering::default();
        for (level, number, first) in [
            (0, 0, None),
            (0, 3, Some(3)),
            (1, 1, Some(1)),
            (0, 4, Some(3)),
            (1, 1, Some(1)),
            (0, 7, Some(7)),
            (0, 1, None),
            (0, 8, Some(8)),
            (0, 50_000, None),
        ] {
            assert_eq!(numbering.next(level, Some(Mark::Number(number))), first);
        }
    }
}
