//! Resolves Hugging Face model names as `transformers`, vLLM and SGLang do: from their shared cache, or by downloading into it.
//!
//! The engine decides which files are needed and whether it supports the model. This module does not parse weights.

mod cache;
mod error;
mod fetch;
mod name;
mod remote;
mod surroundings;
mod watch;

use std::path::{Path, PathBuf};

use serde::Serialize;
use ultrakv_model::files;

use self::cache::ModelCache;
use self::error::HubError;
use self::fetch::{Fetch, Found};
pub(crate) use self::name::ModelName;
use self::name::is_commit;
use self::remote::Remote;
use self::surroundings::Surroundings;
use self::watch::{Journal, Screen, Watch};
use crate::exit::Failure;

/// How much of a model is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// `config.json`, which tells its shape.
    Config,
    /// All that an engine reads.
    Whole,
}

/// A model in the cache.
#[derive(Debug, Serialize)]
pub(crate) struct Snapshot {
    /// Its name, as it was asked for.
    pub(crate) model: String,
    /// The commit that it is of.
    pub(crate) commit: String,
    /// The folder to load.
    pub(crate) folder: PathBuf,
}

/// The folder of a model that was given as a folder or by its name; what is fetched is told on stderr.
pub(crate) async fn folder(given: &Path, part: Part) -> Result<PathBuf, Failure> {
    resolve(given, part, &mut Screen::new()).await
}

/// The same for a node, which tells its log.
pub(crate) async fn folder_for_node(given: &Path) -> Result<PathBuf, Failure> {
    resolve(given, Part::Whole, &mut Journal::default()).await
}

/// Fetches a model whether or not an older state of it is here.
pub(crate) async fn pull(name: &ModelName) -> Result<Snapshot, Failure> {
    let hub = Hub::new(name.clone());
    Ok(hub.fetch(Part::Whole, &mut Screen::new()).await?)
}

/// The directory of a model, without downloading anything; none for a hub model that is not cached.
pub(crate) fn local_folder(given: &Path) -> Option<PathBuf> {
    match hub_name(given) {
        Some(name) => Some(Hub::new(name).kept(Part::Whole)?.folder),
        None => Some(given.to_owned()),
    }
}

/// Whatever is there counts as a folder, so that a name never hides one.
fn hub_name(given: &Path) -> Option<ModelName> {
    given.to_str().filter(|_| !given.exists())?.parse().ok()
}

async fn resolve(given: &Path, part: Part, watch: &mut dyn Watch) -> Result<PathBuf, Failure> {
    let Some(name) = hub_name(given) else {
        return Ok(given.to_owned());
    };
    let hub = Hub::new(name);
    let error = match hub.fetch(part, watch).await {
        Ok(fetched) => return Ok(fetched.folder),
        Err(error) => error,
    };
    // A node that starts again must not depend on somebody else's machine.
    let Some(kept) = hub.kept(part) else {
        return Err(error.into());
    };
    let (model, commit) = (kept.model, kept.commit);
    watch.warn(&format!(
        "{error}; using the cached copy of {model}, at commit {commit}"
    ));
    Ok(kept.folder)
}

/// A model, where it may come from, and where it goes.
struct Hub {
    name: ModelName,
    at: Surroundings,
    cache: ModelCache,
}

impl Hub {
    fn new(name: ModelName) -> Self {
        let at = Surroundings::of_process();
        Self {
            cache: ModelCache::new(&at.cache, &name),
            name,
            at,
        }
    }

    fn snapshot(&self, commit: String) -> Snapshot {
        Snapshot {
            model: self.name.to_string(),
            folder: self.cache.snapshot(&commit),
            commit,
        }
    }

    /// The model as the cache has it, if that is all of the part.
    fn kept(&self, part: Part) -> Option<Snapshot> {
        let commit = self.cache.commit(&self.name.revision)?;
        let has = |file: &str| self.cache.has(&commit, file);
        let has_text = || {
            files::TEXT
                .iter()
                .all(|(file, is_needed)| !is_needed || has(file))
        };
        let has_weights = || {
            let index = self.cache.snapshot(&commit).join(files::WEIGHTS_INDEX);
            let shards = files::shards(&index);
            has(files::WEIGHTS) || shards.is_ok_and(|shards| shards.iter().all(|shard| has(shard)))
        };
        let is_enough = part == Part::Config || (has_text() && has_weights());
        (has(files::CONFIG) && is_enough).then(|| self.snapshot(commit.clone()))
    }

    /// The model as the hub has it now. What the cache has of it is not fetched again.
    async fn fetch(&self, part: Part, watch: &mut dyn Watch) -> Result<Snapshot, HubError> {
        if self.at.is_offline {
            return self.kept(part).ok_or_else(|| HubError::Offline {
                model: self.name.to_string(),
                cache: self.at.cache.clone(),
            });
        }
        let remote = Remote::new(&self.name, &self.at)?;
        let revision = &self.name.revision;
        let commit = if is_commit(revision) {
            revision.clone()
        } else {
            remote.head(revision, files::CONFIG).await?.commit
        };
        // From here on one commit is asked for, whatever is pushed meanwhile.
        let fetch = Fetch {
            remote: &remote,
            cache: &self.cache,
            commit,
        };
        fetch
            .bring(&[fetch.need(files::CONFIG).await?], watch)
            .await?;
        let snapshot = self.snapshot(fetch.commit.clone());
        if part == Part::Whole {
            files::check_config(&snapshot.folder.join(files::CONFIG))?;
            self.fetch_rest(&fetch, watch).await?;
            self.cache.remember(revision, &snapshot.commit);
        }
        Ok(snapshot)
    }

    /// What an engine reads beside `config.json`, the weights last.
    async fn fetch_rest(&self, fetch: &Fetch<'_>, watch: &mut dyn Watch) -> Result<(), HubError> {
        let mut text = Vec::new();
        let mut doubtful = Vec::new();
        for (file, is_needed) in files::TEXT
            .into_iter()
            .chain([(files::SPECIAL_TOKENS, false)])
        {
            if is_needed {
                text.push(fetch.need(file).await?);
            } else if let Some(found) = fetch.find(file).await? {
                text.push(found);
            } else if !self.cache.lacks(&fetch.commit, file) {
                doubtful.push(file);
            }
        }
        if !doubtful.is_empty() {
            let (hub, files) = (fetch.remote.hub(), doubtful.join(", "));
            watch.warn(&format!(
                "{hub} returned 404 without a reason for {files}; continuing without, and asking again next time"
            ));
        }
        fetch.bring(&text, watch).await?;
        let weights = self.find_weights(fetch, watch).await?;
        fetch.bring(&weights, watch).await
    }

    /// The one weights file, or the shards that the index names.
    async fn find_weights(
        &self,
        fetch: &Fetch<'_>,
        watch: &mut dyn Watch,
    ) -> Result<Vec<Found>, HubError> {
        if let Some(single) = fetch.find(files::WEIGHTS).await? {
            return Ok(vec![single]);
        }
        let index = match fetch.need(files::WEIGHTS_INDEX).await {
            // The cached absence of the one file may be wrong.
            Err(HubError::MissingFile { .. }) => {
                return Ok(vec![fetch.need(files::WEIGHTS).await?]);
            }
            index => index?,
        };
        fetch.bring(&[index], watch).await?;
        let index = self
            .cache
            .snapshot(&fetch.commit)
            .join(files::WEIGHTS_INDEX);
        let mut shards = Vec::new();
        for shard in files::shards(&index)? {
            shards.push(fetch.need(&shard).await?);
        }
        Ok(shards)
    }
}
