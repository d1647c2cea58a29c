//! Reads ahead for a script that goes through a list of keys, which would otherwise cost a round trip for each.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::resp::Reply;
use crate::resp::command::check_key;
use crate::store::{Name, READ_KEYS_MAX};

/// The rest of the last long list of strings that a script's command returned.
#[derive(Default)]
pub(super) struct LikelyKeys {
    keys: VecDeque<Bytes>,
    /// How many to read ahead. It grows from none, because a key that was read can cause a conflict even if it is not used.
    ahead: usize,
}

impl LikelyKeys {
    pub(super) fn observe(&mut self, reply: &Reply) {
        if let Reply::Array(items) | Reply::Set(items) = reply
            && items.len() > READ_KEYS_MAX
        {
            let keys = items.iter().filter_map(|item| match item {
                Reply::Bulk(key) if check_key(key).is_ok() => Some(key.clone()),
                _ => None,
            });
            self.keys = keys.collect();
            self.ahead = 0;
        }
    }

    /// If a command's only key is among the next of the list, adds some that follow it.
    pub(super) fn add_following(&mut self, names: &mut Vec<Name>) {
        if let [(database, ref key)] = **names
            && let Some(at) = self
                .keys
                .iter()
                .take(READ_KEYS_MAX)
                .position(|it| it == key)
        {
            let following = self.keys.drain(..self.keys.len().min(at + 1 + self.ahead));
            names.extend(following.skip(at + 1).map(|key| (database, key)));
            self.ahead = (2 * self.ahead + 1).min(READ_KEYS_MAX - 1);
        }
    }
}
