//! Reads ahead for a script that goes through a list of keys, which would otherwise cost a round trip for each.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::resp::Reply;
use crate::resp::command::check_key;
use crate::store::{Name, READ_KEYS_MAX};

/// The rest of the last long list of strings that a script has seen: its arguments, or a command's reply.
#[derive(Default)]
pub(super) struct LikelyKeys {
    keys: VecDeque<Bytes>,
    /// How many to read ahead. It grows from none, because a key that was read can cause a conflict even if it is not used.
    ahead: usize,
    /// Whether to stop once the script skips an item. Arguments often have a large value after each key.
    stops_at_gap: bool,
}

impl LikelyKeys {
    pub(super) fn of_arguments(arguments: &[Bytes]) -> Self {
        if arguments.len() <= READ_KEYS_MAX {
            return Self::default();
        }
        Self::of(arguments.iter(), true)
    }

    fn of<'a>(items: impl Iterator<Item = &'a Bytes>, stops_at_gap: bool) -> Self {
        Self {
            keys: items.filter(|it| check_key(it).is_ok()).cloned().collect(),
            ahead: 0,
            stops_at_gap,
        }
    }

    pub(super) fn observe(&mut self, reply: &Reply) {
        if let Reply::Array(items) | Reply::Set(items) = reply
            && items.len() > READ_KEYS_MAX
        {
            let strings = items.iter().filter_map(|item| match item {
                Reply::Bulk(string) => Some(string),
                _ => None,
            });
            *self = Self::of(strings, false);
        }
    }

    /// If a command's only key is among the next of the list, adds some that follow it.
    pub(super) fn add_following(&mut self, names: &mut Vec<Name>) {
        let has_begun = self.ahead > 0;
        let reach = if self.stops_at_gap && has_begun {
            1
        } else {
            READ_KEYS_MAX
        };
        if let [(database, ref key)] = **names
            && let Some(at) = self.keys.iter().take(reach).position(|it| it == key)
        {
            let following = self.keys.drain(..self.keys.len().min(at + 1 + self.ahead));
            names.extend(following.skip(at + 1).map(|key| (database, key)));
            self.ahead = (2 * self.ahead + 1).min(READ_KEYS_MAX - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_between_the_keys_of_arguments_are_not_read() {
        let arguments = Vec::from_iter((0..200).map(|it| Bytes::from(it.to_string())));
        let mut likely = LikelyKeys::of_arguments(&arguments);
        for key in arguments.iter().step_by(2) {
            let mut names = vec![(0, key.clone())];
            likely.add_following(&mut names);
            assert_eq!(names, [(0, key.clone())]);
        }
    }
}
