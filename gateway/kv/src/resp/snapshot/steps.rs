//! Turns a snapshot into the steps of a commit, and keeps its collections for the next transaction.

use axum::http::StatusCode;
use ultrakv_gateway_core::problem::Problem;

use super::{Key, Snapshot, Value};
use crate::resp::decoded::{Decoded, PartsState};
use crate::resp::error::failed;
use crate::resp::policy::Policy;
use crate::resp::value::Data;
use crate::resp::{Outcome, Scope, offload};
use crate::store::{Change, HEAD_BYTES_MAX, PARTS_GRACE_MS, Step, Written, is_one_slot};

/// The size limits of a collection. Decoded, it must leave half of a transaction's memory free.
const ENCODED_BYTES_MAX: usize = 16 << 20;
const HELD_BYTES_MAX: usize = 32 << 20;
/// A smaller collection is decoded and written whole each time, which costs no more than the alternative.
const LARGE_BYTES: usize = 512;
/// In a lock, an entry may have this fraction of its collection, or a size that costs no more than parts would.
const BYTES_PER_HEAD_BYTE: usize = 64;
const HEAD_BYTES_MIN: usize = 16 << 10;
/// The work of making one step, as a number of bytes.
const STEP_BYTES: usize = 256;

/// How a key is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Nothing,
    Edits,
    Whole,
}

impl Key {
    /// The size up to which edits may grow the entry. A lock copies all of it, so this then balances the copies against writing the
    /// collection whole.
    fn head_bytes_max(&self, encoded_bytes: usize) -> usize {
        if !self.needs_lock || self.is_written || self.old.is_none() {
            return HEAD_BYTES_MAX;
        }
        (encoded_bytes / BYTES_PER_HEAD_BYTE).clamp(HEAD_BYTES_MIN, HEAD_BYTES_MAX)
    }

    fn write(&self, policy: Policy, may_append: bool) -> Write {
        let (value, old) = match (&self.value, &self.old) {
            // A replica may still hold a key that the owner has evicted.
            _ if self.is_written => return Write::Whole,
            (None, None) => return Write::Nothing,
            (Some(value), Some(old)) => (value, old),
            _ => return Write::Whole,
        };
        if self.edits.is_empty() && value.expires == old.content.expires {
            return Write::Nothing;
        }
        let encoded_bytes = value.data.encoded_bytes();
        let entry_bytes = old.length + self.edits.len();
        let stored_bytes = entry_bytes + old.parts().map_or(0, |it| it.length);
        let do_parts_last =
            self.parts
                .is_none_or(|parts| match (parts.expires, value.expires) {
                    (Some(parts), Some(key)) => (PARTS_GRACE_MS / 10..=2 * PARTS_GRACE_MS)
                        .contains(&parts.saturating_sub(key)),
                    (parts, key) => parts == key,
                });
        // The value is written whole once a third of it is waste, which bounds the memory and the average cost.
        let is_cheap = encoded_bytes >= LARGE_BYTES
            && entry_bytes <= self.head_bytes_max(encoded_bytes)
            && stored_bytes <= encoded_bytes * 3 / 2;
        if may_append
            && is_cheap
            && do_parts_last
            && policy.class(value.class, value.expires.is_some()) == old.content.class
        {
            Write::Edits
        } else {
            Write::Whole
        }
    }

    fn change(&self, scope: &Scope<'_>, may_append: bool) -> Outcome<Change> {
        let (write, value) = match (self.write(scope.policy, may_append), &self.value) {
            (Write::Nothing, _) => return Ok(Change::Keep),
            (_, None) => return Ok(Change::Delete),
            (write, Some(value)) => (write, value),
        };
        let is_collection = value.data.size().is_some();
        if is_collection {
            check_collection(&value.data)?;
        }
        let content = |bytes| value.content(bytes, scope.policy);
        let bytes = value.data.encoded_bytes();
        Ok(match write {
            Write::Edits => Change::Append(content(self.edits.clone().into())),
            // In parts, so that its entry has space for edits.
            _ if may_append && is_collection && bytes > self.head_bytes_max(bytes) * 2 / 3 => {
                Change::PutInParts(content(value.data.encode()))
            }
            _ => Change::Put(content(value.data.encode())),
        })
    }
}

impl Snapshot {
    /// Returns the versions to check and the changes to write. Collections are written whole unless `may_append`.
    pub(in crate::resp) async fn steps(
        &mut self,
        scope: &Scope<'_>,
        may_append: bool,
    ) -> Outcome<Vec<Step>> {
        if !is_one_slot(self.keys.keys()) {
            self.keys.values_mut().for_each(|key| key.needs_lock = true);
        }
        let encoded = self
            .keys
            .values()
            .filter(|it| it.write(scope.policy, may_append) == Write::Whole);
        let encoded = encoded.filter_map(|it| it.value.as_ref()?.data.size());
        let bytes = encoded.map(|it| it.held_bytes()).sum::<usize>() + self.keys.len() * STEP_BYTES;
        let step = |(name, key): (&_, &Key)| {
            Ok(Step::new(
                Clone::clone(name),
                key.old.clone(),
                key.change(scope, may_append)?,
            ))
        };
        offload::run(bytes, || self.keys.iter().map(step).collect()).await
    }

    /// Keeps the collections that equal what is stored: the unchanged ones, and the edited ones that were `written`, as appends or in parts.
    pub(in crate::resp) fn finish(self, scope: &Scope<'_>, may_append: bool, mut written: Written) {
        written.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let mut written = written.into_iter().peekable();
        for (name, key) in self.keys {
            let write = key.write(scope.policy, may_append);
            let new = written.next_if(|it| it.0 == name);
            let (Some(old), Some(Value { data, expires, .. })) = (key.old, key.value) else {
                continue;
            };
            let (old, parts) = match (write, new, key.parts) {
                _ if key.is_written
                    || data.size().is_none()
                    || data.encoded_bytes() < LARGE_BYTES =>
                {
                    continue;
                }
                (Write::Nothing, _, parts) => (old, parts),
                (Write::Edits, Some((_, new)), parts) => (new, parts),
                // One that has shrunk much is decoded again, which frees memory.
                (Write::Whole, Some((_, new)), Some(parts))
                    if new
                        .parts()
                        .is_some_and(|it| it.length >= parts.peak_bytes / 2) =>
                {
                    let expires = expires.map(|at| at.saturating_add(PARTS_GRACE_MS));
                    let peak_bytes = parts.peak_bytes.max(data.encoded_bytes());
                    (
                        new,
                        Some(PartsState {
                            expires,
                            peak_bytes,
                            ..parts
                        }),
                    )
                }
                _ => continue,
            };
            let decoded = Decoded { old, parts, data };
            scope
                .state
                .redis
                .decoded
                .put(scope.service.index, &name, decoded);
        }
    }
}

fn check_collection(data: &Data) -> Outcome<()> {
    if data.encoded_bytes() <= ENCODED_BYTES_MAX && data.held_bytes() <= HELD_BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "a hash, list, set or sorted set is limited to {} MiB and about 600 000 elements",
        ENCODED_BYTES_MAX >> 20
    );
    Err(failed(Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "collection_too_large",
        detail,
    )))
}
