//! Identifies the weights that the servers have now, for the keys of cached responses.
//!
//! A server's list names its weights by a path, which identifies them only if it has a digest. For responses that are cached even so,
//! every gateway starts a new *epoch* when it sees a server start, go or change. The gateways share the latest epoch through an entry.

use parking_lot::Mutex;
use serde_json::Value;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::{ClusterHandle, EntryAck, EntryError, EntryOptions};
use uuid::Uuid;

use super::Servers;
use super::fleet::Server;
use super::manage::domain;

/// The entry with the 16 bytes of the epoch. Its name has the format's version.
const EPOCH_KEY: &[u8] = b"weights-v1";

/// The hexadecimal digits of a commit's id, as in the path of a Hugging Face snapshot.
const DIGEST_CHARS_MIN: usize = 40;

/// What a model's servers say about its weights.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Weights {
    pub(crate) digest: [u8; 32],
    /// Whether no other weights can have this digest.
    pub(crate) is_certain: bool,
}

/// The current epoch, and whether it has yet to be stored for the other gateways.
#[derive(Debug)]
pub(super) struct Epoch(Mutex<(Uuid, bool)>);

impl Epoch {
    pub(super) fn new() -> Self {
        Self(Mutex::new((Uuid::now_v7(), false)))
    }

    pub(super) fn renew(&self) {
        *self.0.lock() = (Uuid::now_v7(), true);
    }

    /// Follows the stored epoch again, because what this gateway has seen so far is no news.
    pub(super) fn follow(&self) {
        self.0.lock().1 = false;
    }

    /// Stores this gateway's epoch if it is new, and otherwise adopts the stored one.
    pub(super) async fn share(
        &self,
        cluster: &ClusterHandle,
        deadline: Deadline,
    ) -> Result<(), EntryError> {
        let domain = domain(cluster)?;
        let before = *self.0.lock();
        let stored = cluster.entries().get(&domain, EPOCH_KEY, deadline).await?;
        let stored = stored
            .and_then(|it| decode(&it.value))
            .filter(|_| !before.1);
        if stored.is_none() {
            let entries = cluster.entries().with_ack(EntryAck::DiskIfWorking);
            let value = encode(before.0);
            entries
                .put(
                    &domain,
                    EPOCH_KEY,
                    value.into(),
                    EntryOptions::kept(None),
                    deadline,
                )
                .await?;
        }
        let mut epoch = self.0.lock();
        if *epoch == before {
            *epoch = (stored.unwrap_or(before.0), false);
        }
        Ok(())
    }
}

fn encode(epoch: Uuid) -> Vec<u8> {
    epoch.as_bytes().to_vec()
}

fn decode(value: &[u8]) -> Option<Uuid> {
    Uuid::from_slice(value).ok()
}

impl Servers {
    /// Changes whenever a server may have got other weights.
    pub(crate) fn epoch(&self) -> [u8; 16] {
        self.fleet.epoch.0.lock().0.into_bytes()
    }

    /// `None` unless all of a model's servers say that they have the same weights.
    pub(crate) fn weights(&self, model: &str) -> Option<Weights> {
        let servers = self.candidates(model);
        let origin = |it: &Server| Some(it.listing().find_served(model)?.origin.clone());
        let first = origin(servers.first()?).filter(|it| !it.is_empty())?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.epoch());
        serde_json::to_writer(&mut hasher, &first).ok()?;
        for server in &servers {
            origin(server).filter(|it| *it == first)?;
            hasher.update(&server.address.server.to_le_bytes());
        }
        let path = first
            .get("root")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let mut numbers = path.split(|it: char| !it.is_ascii_hexdigit());
        Some(Weights {
            digest: hasher.finalize().into(),
            is_certain: !first.contains_key("parent")
                && numbers.any(|it| it.len() >= DIGEST_CHARS_MIN),
        })
    }

    /// Asks a server whether it still has these weights.
    pub(crate) async fn has_weights(&self, model: &str, weights: Weights) -> bool {
        let servers = self.candidates(model);
        let Some(server) = servers.iter().find(|it| !it.is_down()) else {
            return false;
        };
        self.fleet.list(server).await;
        !server.listing().is_slow && self.weights(model) == Some(weights)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_of_version_1_keeps_its_golden_bytes() {
        let (epoch, golden) = (
            Uuid::from_u128(0x3031_3233_3435_3637_3839_6162_6364_6566),
            b"0123456789abcdef",
        );
        assert_eq!(
            (encode(epoch), decode(golden)),
            (golden.to_vec(), Some(epoch))
        );
    }
}
