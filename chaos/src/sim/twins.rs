//! The check that commits are atomic: clients write a key and its twin in one commit, so the two must never differ on an in-sync
//! replica, also after a copy or a restore.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_cluster::entry::{Change, Key, OnlyIf, Op, Request, Step, Stored, Version};

/// The domain of the keys that are written in one commit with a second key, their twin, to check atomicity.
const PAIRED: [u8; 32] = [8; 32];
/// The domain of the twin keys. Each has the name of the key in `PAIRED` with which it is written in one commit.
pub(super) const TWINS: [u8; 32] = [9; 32];

/// Moves a request to the `PAIRED` domain, and turns a put or delete into a commit that also changes the key's twin in `TWINS`.
pub(super) fn pair(request: &mut Request) {
    request.key.domain = PAIRED;
    let (change, only_if) = match request.op.clone() {
        Op::Put {
            value,
            class,
            ttl_ms,
            only_if,
        } => (
            Change::Put {
                value,
                class,
                ttl_ms,
            },
            only_if,
        ),
        Op::Delete { only_if } => (Change::Delete, only_if),
        Op::Get | Op::Touch { .. } => return,
    };
    let step = |domain: [u8; 32], only_if: OnlyIf| Step {
        key: Key {
            domain,
            name: Arc::clone(&request.key.name),
        },
        only_if,
        change: Some(change.clone()),
    };
    let steps = [step(PAIRED, only_if), step(TWINS, OnlyIf::Always)];
    request.op = Op::commit(&steps);
    request.key = request.key.group();
}

/// Whether each key and its twin come from the same write, or are both absent.
pub(super) fn agree(entries: &BTreeMap<Key, Stored>) -> bool {
    versions(entries, PAIRED).eq(versions(entries, TWINS))
}

fn versions(
    entries: &BTreeMap<Key, Stored>,
    domain: [u8; 32],
) -> impl Iterator<Item = (&Arc<[u8]>, Version)> {
    let found = entries.iter().filter(move |(key, _)| key.domain == domain);
    found.map(|(key, stored)| (&key.name, stored.version))
}
