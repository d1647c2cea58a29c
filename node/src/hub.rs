//! Resolves Hugging Face model names as `transformers`, vLLM and SGLang do: from their shared cache, or by downloading into it.
//!
//! The engine decides which files are needed and whether it supports the model. This module does not parse weights.
//!
//! The crate `hf-hub` is not used, because its current version depends on `hf-xet`, which would lengthen every build.

mod cache;
mod environment;
mod error;
mod fetch;
mod name;
mod progress;
mod remote;

use std::path::{Path, PathBuf};

use serde::Serialize;
use ultrakv_model::{Encoder, files};

use self::cache::ModelCache;
use self::environment::HubEnvironment;
use self::error::HubError;
use self::fetch::{Fetch, ModelFile};
pub(crate) use self::name::ModelName;
use self::name::is_commit;
use self::progress::{DownloadProgress, LogProgress, StderrProgress};
use self::remote::Remote;
use crate::exit::Failure;

/// How much of a model is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// Only `config.json`, which describes the model's shape.
    Config,
    /// All files that an engine reads.
    Whole,
    /// The same files of a sentence model.
    Encoder,
}

/// A model's files at one commit, in the local Hugging Face cache.
#[derive(Debug, Serialize)]
pub(crate) struct Snapshot {
    /// The model's name, as requested.
    pub(crate) model: String,
    /// The commit of this snapshot.
    pub(crate) commit: String,
    /// The folder to load.
    pub(crate) folder: PathBuf,
}

/// Resolves a folder or a model name to the model's folder. Download progress goes to stderr.
pub(crate) async fn folder(given: &Path, part: Part) -> Result<PathBuf, Failure> {
    resolve(given, part, &mut StderrProgress::new()).await
}

/// Like [`folder`], but logs the progress. Used by a node.
pub(crate) async fn folder_for_node(given: &Path, part: Part) -> Result<PathBuf, Failure> {
    resolve(given, part, &mut LogProgress::default()).await
}

/// Fetches a model's current revision, even if an older one is cached.
pub(crate) async fn pull(name: &ModelName) -> Result<Snapshot, Failure> {
    let hub = Hub::new(name.clone());
    Ok(hub.fetch(Part::Whole, &mut StderrProgress::new()).await?)
}

/// The directory of a model, without downloading anything; none for a hub model that is not cached.
pub(crate) fn local_folder(given: &Path) -> Option<PathBuf> {
    match hub_name(given) {
        Some(name) => Some(Hub::new(name).cached(Part::Whole)?.folder),
        None => Some(given.to_owned()),
    }
}

/// Parses a path as a hub model name. An existing path counts as a folder, so that a name never hides one.
fn hub_name(given: &Path) -> Option<ModelName> {
    given.to_str().filter(|_| !given.exists())?.parse().ok()
}

async fn resolve(
    given: &Path,
    part: Part,
    progress: &mut dyn DownloadProgress,
) -> Result<PathBuf, Failure> {
    let Some(name) = hub_name(given) else {
        return Ok(given.to_owned());
    };
    let hub = Hub::new(name);
    let error = match hub.fetch(part, progress).await {
        Ok(fetched) => return Ok(fetched.folder),
        Err(error) => error,
    };
    // A restarting node must not depend on the hub being reachable.
    let Some(cached) = hub.cached(part) else {
        return Err(error.into());
    };
    let model = cached.model;
    let commit = cached.commit;
    progress.warn(&format!(
        "{error}; using the cached copy of {model}, at commit {commit}"
    ));
    Ok(cached.folder)
}

/// A model on the Hugging Face hub, with its hub settings and its local cache.
struct Hub {
    name: ModelName,
    environment: HubEnvironment,
    cache: ModelCache,
}

impl Hub {
    fn new(name: ModelName) -> Self {
        let environment = HubEnvironment::from_env();
        Self {
            cache: ModelCache::new(&environment.cache, &name),
            name,
            environment,
        }
    }

    fn snapshot(&self, commit: String) -> Snapshot {
        Snapshot {
            model: self.name.to_string(),
            folder: self.cache.snapshot(&commit),
            commit,
        }
    }

    /// Returns the cached snapshot, if it has all files of `part`.
    fn cached(&self, part: Part) -> Option<Snapshot> {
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

    /// Fetches the model's current revision from the hub. Cached files are not downloaded again.
    async fn fetch(
        &self,
        part: Part,
        progress: &mut dyn DownloadProgress,
    ) -> Result<Snapshot, HubError> {
        if self.environment.is_offline {
            return self.cached(part).ok_or_else(|| HubError::Offline {
                model: self.name.to_string(),
                cache: self.environment.cache.clone(),
            });
        }
        let remote = Remote::new(&self.name, &self.environment)?;
        let revision = &self.name.revision;
        let commit = if is_commit(revision) {
            revision.clone()
        } else {
            remote.head(revision, files::CONFIG).await?.commit
        };
        // All further requests name this commit, even if a newer one is pushed meanwhile.
        let fetch = Fetch {
            remote: &remote,
            cache: &self.cache,
            commit,
        };
        fetch
            .download(&[fetch.require(files::CONFIG).await?], progress)
            .await?;
        let snapshot = self.snapshot(fetch.commit.clone());
        match part {
            Part::Config => return Ok(snapshot),
            Part::Whole => files::check_config(&snapshot.folder.join(files::CONFIG))?,
            Part::Encoder => Encoder::check_config(&snapshot.folder.join(files::CONFIG))?,
        }
        self.fetch_rest(&fetch, progress).await?;
        self.cache.remember(revision, &snapshot.commit);
        Ok(snapshot)
    }

    /// Fetches the files that an engine reads besides `config.json`, the weights last.
    async fn fetch_rest(
        &self,
        fetch: &Fetch<'_>,
        progress: &mut dyn DownloadProgress,
    ) -> Result<(), HubError> {
        let mut text = Vec::new();
        let mut unconfirmed = Vec::new();
        for (file, is_needed) in files::TEXT
            .into_iter()
            .chain([(files::SPECIAL_TOKENS, false)])
        {
            if is_needed {
                text.push(fetch.require(file).await?);
            } else if let Some(found) = fetch.find(file).await? {
                text.push(found);
            } else if !self.cache.lacks(&fetch.commit, file) {
                unconfirmed.push(file);
            }
        }
        if !unconfirmed.is_empty() {
            let hub = fetch.remote.hub();
            let files = unconfirmed.join(", ");
            progress.warn(&format!(
                "{hub} returned 404 without a reason for {files}; continuing without, and asking again next time"
            ));
        }
        fetch.download(&text, progress).await?;
        let weights = self.find_weights(fetch, progress).await?;
        fetch.download(&weights, progress).await
    }

    /// Finds the model's weight files: the single safetensors file, or else the shards that its index names.
    async fn find_weights(
        &self,
        fetch: &Fetch<'_>,
        progress: &mut dyn DownloadProgress,
    ) -> Result<Vec<ModelFile>, HubError> {
        if let Some(single) = fetch.find(files::WEIGHTS).await? {
            return Ok(vec![single]);
        }
        let index = match fetch.require(files::WEIGHTS_INDEX).await {
            // The cached absence of the one file may be wrong.
            Err(HubError::MissingFile { .. }) => {
                return Ok(vec![fetch.require(files::WEIGHTS).await?]);
            }
            index => index?,
        };
        fetch.download(&[index], progress).await?;
        let index = self
            .cache
            .snapshot(&fetch.commit)
            .join(files::WEIGHTS_INDEX);
        let mut shards = Vec::new();
        for shard in files::shards(&index)? {
            shards.push(fetch.require(&shard).await?);
        }
        Ok(shards)
    }
}
