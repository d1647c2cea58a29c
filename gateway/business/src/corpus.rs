//! A service's corpus: documents in `kept` entries, with an index that finds near-duplicates without reading the others.
//!
//! Each band of a document's [`Fingerprint`] is a posting in one of a fixed number of buckets, because an entry for each would cost
//! ten times the memory. A search reads its own bands' buckets, and compares the text with the documents that they name. A posting
//! without its document is harmless, so no write needs a transaction.
//!
//! # Format, version 1
//! The entry `d/KEY` is a document as JSON; `KEY` is the first 8 bytes of its id's BLAKE3 hash, in hexadecimal. The entry `b/NUMBER`
//! is a sorted list of postings: the upper half of the band, the key and the sketch, as 4, 8 and 8 big-endian bytes.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::{
    ClusterHandle, EntryAck, EntryCall, EntryError, EntryFound, EntryOptions, EntryReply,
    EntryRouter, OnlyIf,
};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::{Fingerprint, Wording};

use crate::names;

const BUCKETS: u64 = 16_384;
/// Reached by about 8 million different documents, or by 13 000 equal ones.
const BUCKET_BYTES_MAX: usize = 256 << 10;
/// The most documents that a search compares; the closest sketches come first.
const CANDIDATES_MAX: usize = 200;
/// The most entries that are read or written at once.
const CALLS_MAX: usize = 128;
/// The most attempts at a bucket that other requests change too.
const ATTEMPTS_MAX: usize = 32;
const EXCERPT_CHARACTERS: usize = 200;

type Posting = [u8; 20];
type Key = [u8; 8];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Document {
    pub(crate) id: String,
    pub(crate) content: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct Match {
    id: String,
    duplicate_score: f64,
    excerpt: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct Found {
    pub(crate) matches: Vec<Match>,
    /// The number of documents that were compared, and whether more were candidates.
    compared: usize,
    truncated: bool,
}

/// For each bucket, its postings to change, and whether each is to be present.
type Changes = BTreeMap<u64, BTreeMap<Posting, bool>>;

/// A document in a listing.
#[derive(Debug, Serialize)]
pub(crate) struct Listed {
    id: String,
    bytes: usize,
    excerpt: String,
}

pub(crate) struct Corpus {
    cluster: ClusterHandle,
    entries: EntryRouter,
    domain: Domain,
    deadline: Deadline,
}

impl Corpus {
    pub(crate) fn of(
        cluster: &ClusterHandle,
        service: &str,
        deadline: Deadline,
    ) -> Result<Self, Problem> {
        Ok(Self {
            cluster: cluster.clone(),
            entries: cluster.entries().with_ack(EntryAck::DiskIfWorking),
            // No header can carry the first character.
            domain: cluster
                .services()
                .domain(service, Some(&format!("\u{0}corpus-1/{service}")))?,
            deadline,
        })
    }

    /// Stores the documents with content, and deletes the others. Returns how many of them existed. It may be repeated after a failure.
    pub(crate) async fn change(
        &self,
        wanted: BTreeMap<String, Option<String>>,
    ) -> Result<usize, Problem> {
        let keys = Vec::from_iter(wanted.keys().map(|id| key(id)));
        let old = self.documents(&keys).await?;
        let mut calls = Vec::new();
        let mut new = Vec::new();
        for (id, content) in wanted {
            let name = document_name(key(&id));
            let document = content.map(|content| Document { id, content });
            let value = document.as_ref().and_then(|it| serde_json::to_vec(it).ok());
            calls.push((name, write(value.unwrap_or_default(), OnlyIf::Always)));
            new.extend(document);
        }
        for reply in self.run(&calls).await {
            reply?;
        }
        let existed = old.len();
        self.index(old, new.clone()).await?;
        if existed > 0 {
            // Another request may have stored a document again whose postings were just removed.
            let mut present = self.documents(&keys).await?;
            present.retain(|document| !new.contains(document));
            self.index(Vec::new(), present).await?;
        }
        Ok(existed)
    }

    /// The keys of all documents, in order.
    pub(crate) async fn keys(&self) -> Result<Vec<Key>, EntryError> {
        let key_of = |name: &[u8]| {
            let digits = str::from_utf8(name.strip_prefix(b"d/")?).ok()?;
            u64::from_str_radix(digits, 16).ok().map(u64::to_be_bytes)
        };
        let mut keys = names::scan(&self.cluster, &self.domain, key_of, self.deadline).await?;
        keys.sort_unstable();
        Ok(keys)
    }

    pub(crate) async fn list(&self, keys: &[Key]) -> Result<Vec<Listed>, Problem> {
        let mut listed = Vec::with_capacity(keys.len());
        for keys in keys.chunks(CALLS_MAX) {
            for Document { id, content } in self.documents(keys).await? {
                let excerpt = content.chars().take(EXCERPT_CHARACTERS).collect();
                listed.push(Listed {
                    id,
                    bytes: content.len(),
                    excerpt,
                });
            }
        }
        Ok(listed)
    }

    pub(crate) async fn get(&self, id: &str) -> Result<Option<Document>, Problem> {
        Ok(self.documents(&[key(id)]).await?.pop())
    }

    /// The documents whose score reaches the threshold, best first.
    pub(crate) async fn search(&self, text: String, threshold: f64) -> Result<Found, Problem> {
        let (wording, fingerprint) = off_thread(move || {
            let wording = Wording::of(&text);
            let fingerprint = Fingerprint::of(&wording);
            (wording, fingerprint)
        })
        .await?;
        let buckets = self
            .read(
                fingerprint
                    .bands
                    .iter()
                    .map(|band| bucket_name(band % BUCKETS)),
            )
            .await?;
        let mut candidates = BTreeSet::new();
        for (band, bucket) in fingerprint.bands.iter().zip(&buckets) {
            let (postings, _) = bucket
                .as_ref()
                .map_or(&[][..], |it| &it.value)
                .as_chunks::<20>();
            let first = postings.partition_point(|it| *it < posting(*band, [0; 8], 0));
            let own = postings
                .iter()
                .skip(first)
                .take_while(|it| **it <= posting(*band, [0xff; 8], u64::MAX));
            candidates.extend(own.filter_map(|posting| {
                let (rest, sketch) = posting.split_last_chunk()?;
                Some((
                    fingerprint.distance(u64::from_be_bytes(*sketch))?,
                    *rest.last_chunk::<8>()?,
                ))
            }));
        }
        let keys = BTreeSet::from_iter(candidates.iter().take(CANDIDATES_MAX).map(|(_, key)| *key));
        let documents = self.documents(&Vec::from_iter(keys)).await?;
        off_thread(move || {
            let compared = documents.len();
            let scored = documents.into_iter().map(|Document { id, content }| Match {
                id,
                duplicate_score: wording.compare(&Wording::of(&content)).score,
                excerpt: content.chars().take(EXCERPT_CHARACTERS).collect(),
            });
            let mut matches = Vec::from_iter(scored.filter(|it| it.duplicate_score >= threshold));
            matches.sort_by(|a, b| {
                b.duplicate_score
                    .total_cmp(&a.duplicate_score)
                    .then(a.id.cmp(&b.id))
            });
            Found {
                matches,
                compared,
                truncated: candidates.len() > CANDIDATES_MAX,
            }
        })
        .await
    }

    /// Replaces the postings of the old documents by those of the new ones.
    async fn index(&self, old: Vec<Document>, new: Vec<Document>) -> Result<(), Problem> {
        let mut changes = off_thread(move || {
            let mut changes = Changes::new();
            for (documents, is_present) in [(old, false), (new, true)] {
                for (bucket, posting) in documents.iter().flat_map(postings) {
                    changes
                        .entry(bucket)
                        .or_default()
                        .insert(posting, is_present);
                }
            }
            changes
        })
        .await?;
        while !changes.is_empty() {
            self.apply(
                std::iter::from_fn(|| changes.pop_first())
                    .take(CALLS_MAX)
                    .collect(),
            )
            .await?;
        }
        Ok(())
    }

    async fn apply(&self, mut changes: Changes) -> Result<(), Problem> {
        for _ in 0..ATTEMPTS_MAX {
            let stored = self.read(changes.keys().map(|it| bucket_name(*it))).await?;
            let mut calls = Vec::new();
            let mut written = Vec::new();
            for ((bucket, change), found) in std::mem::take(&mut changes).into_iter().zip(stored) {
                let before = found.as_ref().map_or(&[][..], |it| &it.value);
                let after = changed(before, &change);
                if after.len() > BUCKET_BYTES_MAX {
                    let detail = "the corpus's index takes no further document like this one";
                    return Err(Problem::new(
                        StatusCode::INSUFFICIENT_STORAGE,
                        "corpus_full",
                        detail,
                    ));
                }
                if after != before {
                    calls.push((
                        bucket_name(bucket),
                        write(
                            after,
                            found.map_or(OnlyIf::Absent, |it| OnlyIf::Version(it.version)),
                        ),
                    ));
                    written.push((bucket, change));
                }
            }
            for (reply, (bucket, change)) in self.run(&calls).await.into_iter().zip(written) {
                match reply {
                    Err(EntryError::Conflict { .. } | EntryError::OutcomeUnknown(_)) => {
                        drop(changes.insert(bucket, change))
                    }
                    reply => drop(reply?),
                }
            }
            if changes.is_empty() {
                return Ok(());
            }
        }
        Err(Problem::busy(
            "concurrent requests keep modifying the corpus",
        ))
    }

    async fn documents(&self, keys: &[Key]) -> Result<Vec<Document>, Problem> {
        let found = self
            .read(keys.iter().map(|it| document_name(*it)))
            .await?
            .into_iter()
            .flatten();
        Ok(found
            .filter_map(|it| serde_json::from_slice(&it.value).ok())
            .collect())
    }

    async fn read(
        &self,
        names: impl Iterator<Item = Bytes>,
    ) -> Result<Vec<Option<EntryFound>>, EntryError> {
        let calls = Vec::from_iter(names.map(|name| (name, EntryCall::Get)));
        let found = self
            .run(&calls)
            .await
            .into_iter()
            .map(|reply| match reply? {
                EntryReply::Found(found) => Ok(found),
                _ => Ok(None),
            });
        found.collect()
    }

    async fn run(&self, calls: &[(Bytes, EntryCall)]) -> Vec<Result<EntryReply, EntryError>> {
        let mut replies = Vec::with_capacity(calls.len());
        for calls in calls.chunks(CALLS_MAX) {
            replies.extend(self.entries.batch(&self.domain, calls, self.deadline).await);
        }
        replies
    }
}

/// The call that stores a value, or deletes the entry if the value is empty.
fn write(value: Vec<u8>, only_if: OnlyIf) -> EntryCall {
    if value.is_empty() {
        return EntryCall::Delete { only_if };
    }
    let options = EntryOptions {
        only_if,
        ..EntryOptions::kept(None)
    };
    EntryCall::Put {
        value: value.into(),
        options,
    }
}

fn changed(bucket: &[u8], change: &BTreeMap<Posting, bool>) -> Vec<u8> {
    let mut postings = bucket.as_chunks::<20>().0.to_vec();
    for (posting, is_present) in change {
        match (postings.binary_search(posting), is_present) {
            (Err(at), true) => postings.insert(at, *posting),
            (Ok(at), false) => _ = postings.remove(at),
            _ => {}
        }
    }
    postings.into_flattened()
}

/// Each posting of a document, with its bucket.
fn postings(document: &Document) -> impl Iterator<Item = (u64, Posting)> + use<> {
    let key = key(&document.id);
    let fingerprint = Fingerprint::of(&Wording::of(&document.content));
    let posting = move |band| (band % BUCKETS, posting(band, key, fingerprint.sketch));
    fingerprint.bands.into_iter().map(posting)
}

fn posting(band: u64, key: Key, sketch: u64) -> Posting {
    let mut posting = [0; 20];
    posting[..8].copy_from_slice(&band.to_be_bytes());
    posting[4..12].copy_from_slice(&key);
    posting[12..].copy_from_slice(&sketch.to_be_bytes());
    posting
}

fn key(id: &str) -> Key {
    let hash = blake3::hash(id.as_bytes());
    hash.as_bytes().first_chunk().copied().unwrap_or_default()
}

fn document_name(key: Key) -> Bytes {
    format!("d/{:016x}", u64::from_be_bytes(key)).into()
}

fn bucket_name(number: u64) -> Bytes {
    format!("b/{number}").into()
}

async fn off_thread<T: Send + 'static>(
    compute: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let computed = tokio::task::spawn_blocking(compute).await;
    computed.map_err(|_panicked| Problem::internal("analysis_failed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_of_version_1_stay_the_same() {
        let document = Document {
            id: "note-1".to_owned(),
            content: "<p>Más vale tar-\nde que nunca: C++ costs -1,5 € in 東京.</p>".to_owned(),
        };
        let json = serde_json::to_string(&document).unwrap();
        let mut entries = format!("{:?} {json}\n", document_name(key(&document.id)));
        for (bucket, posting) in postings(&document) {
            let value = changed(&[], &BTreeMap::from([(posting, true)]));
            let digits = Vec::from_iter(value.iter().map(|byte| format!("{byte:02x}")));
            entries += &format!("{:?} {}\n", bucket_name(bucket), digits.concat());
        }
        assert!(entries == include_str!("corpus/golden-v1.txt"), "{entries}");
    }
}
