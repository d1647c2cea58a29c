//! Downloads the files of one commit into the cache. Cached files are skipped, interrupted downloads resume, and a file gets
//! its final name only when it is complete.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use reqwest::StatusCode;
use ultrakv_base::{DebugUnwrap as _, to_u64};

use super::cache::ModelCache;
use super::error::HubError;
use super::progress::DownloadProgress;
use super::remote::{FileHead, Remote};
use crate::format;

/// The maximum number of consecutive attempts to download a file that receive no new bytes.
const STALLED_ATTEMPTS_MAX: u32 = 5;
/// The delay between two attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// Smaller downloads finish too quickly for progress to be worth reporting.
const PROGRESS_BYTES_MIN: u64 = 8 << 20;
/// The read buffer size for computing a digest.
const DIGEST_BYTES: usize = 1 << 20;

/// The download of one commit of a model.
pub(super) struct Fetch<'a> {
    pub(super) remote: &'a Remote<'a>,
    pub(super) cache: &'a ModelCache,
    pub(super) commit: String,
}

/// A file of the model, with the hub's metadata unless it is already cached.
pub(super) struct ModelFile {
    name: String,
    head: Option<FileHead>,
}

impl Fetch<'_> {
    /// Looks for an optional file, in the cache and then on the hub. Only a confirmed absence is cached, as in `huggingface_hub`.
    pub(super) async fn find(&self, name: &str) -> Result<Option<ModelFile>, HubError> {
        if self.cache.lacks(&self.commit, name) && !self.cache.has(&self.commit, name) {
            return Ok(None);
        }
        match self.require(name).await {
            Err(HubError::MissingFile { is_certain, .. }) => {
                if is_certain {
                    self.cache.mark_lacking(&self.commit, name);
                }
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    /// Looks for a file that the model must have. A cached absence is not trusted.
    pub(super) async fn require(&self, name: &str) -> Result<ModelFile, HubError> {
        let head = if self.cache.has(&self.commit, name) {
            None
        } else {
            Some(self.remote.head(&self.commit, name).await?)
        };
        let name = name.to_owned();
        Ok(ModelFile { name, head })
    }

    /// Downloads those of the files that are not cached.
    pub(super) async fn download(
        &self,
        files: &[ModelFile],
        progress: &mut dyn DownloadProgress,
    ) -> Result<(), HubError> {
        let missing = files
            .iter()
            .filter_map(|file| Some((file.name.as_str(), file.head.as_ref()?)));
        let missing: Vec<(&str, &FileHead)> = missing.collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.cache.make(&self.commit)?;
        self.check_space(&missing)?;
        let sizes = missing.iter().map(|(_, head)| head.bytes);
        let total = sizes.fold(0, u64::saturating_add);
        let shows_progress = total >= PROGRESS_BYTES_MIN;
        if shows_progress {
            let size = format::bytes(total);
            let model = self.remote.model();
            let hub = self.remote.hub();
            let folder = self.cache.folder().display();
            progress.info(&format!(
                "fetching {size} of {model} from {hub} into {folder}"
            ));
        }
        let mut before = 0_u64;
        for (name, head) in missing {
            let _held = self.cache.lock(&head.etag, progress).await?;
            // The same blob may have been downloaded for another name or commit, or by another process.
            if !self.cache.blob(&head.etag).exists() {
                let mut on_progress = |bytes: u64| {
                    if shows_progress {
                        progress.received(before.saturating_add(bytes), total);
                    }
                };
                self.receive(name, head, &mut on_progress).await?;
            }
            self.cache.link(&self.commit, name, &head.etag)?;
            before = before.saturating_add(head.bytes);
        }
        Ok(())
    }

    /// Checks that there is enough disk space, before any download starts.
    fn check_space(&self, missing: &[(&str, &FileHead)]) -> Result<(), HubError> {
        let absent = missing
            .iter()
            .filter(|(_, head)| !self.cache.blob(&head.etag).exists());
        let needed = absent
            .map(|(_, head)| {
                head.bytes
                    .saturating_sub(length(&self.cache.partial(&head.etag)))
            })
            .fold(0, u64::saturating_add);
        let folder = self.cache.folder();
        // If the file system does not report its free space, a write fails when it is full.
        let fs_stats = rustix::fs::statvfs(folder).ok();
        let free = fs_stats.map(|fs_stats| fs_stats.f_bavail.saturating_mul(fs_stats.f_frsize));
        match free {
            Some(free) if free < needed => Err(HubError::NoSpace {
                folder: folder.to_owned(),
                needed,
                free,
            }),
            _ => Ok(()),
        }
    }

    /// Downloads a blob, and resumes after interruptions for as long as attempts make progress.
    async fn receive(
        &self,
        name: &str,
        head: &FileHead,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), HubError> {
        let partial = self.cache.partial(&head.etag);
        let mut stalled_attempts = 0;
        loop {
            let before = length(&partial);
            let Err(error) = self.append(name, head, &partial, on_progress).await else {
                break;
            };
            let has_more = length(&partial) > before;
            stalled_attempts = if has_more { 0 } else { stalled_attempts + 1 };
            match error {
                HubError::Unreachable { .. } if stalled_attempts < STALLED_ATTEMPTS_MAX => {}
                HubError::InvalidResponse { .. } => {
                    // A download is never resumed after an invalid response.
                    let _ = fs::remove_file(&partial);
                    return Err(error);
                }
                _ => return Err(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
        let file = partial.clone();
        let etag = head.etag.clone();
        let checked = tokio::task::spawn_blocking(move || sync_and_verify(&file, &etag)).await;
        let checked = checked.map_err(io::Error::other).flatten();
        let at = |source| HubError::cache(&partial, source);
        if checked.map_err(at)? {
            return fs::rename(&partial, self.cache.blob(&head.etag)).map_err(at);
        }
        fs::remove_file(&partial).map_err(at)?;
        Err(HubError::Damaged {
            file: name.to_owned(),
        })
    }

    /// Requests the missing part of a file and appends it. Writes to the page cache are too short to need a blocking thread.
    async fn append(
        &self,
        name: &str,
        head: &FileHead,
        partial: &Path,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), HubError> {
        let at = |source| HubError::cache(partial, source);
        let opened = File::options().create(true).append(true).open(partial);
        let mut file = opened.map_err(at)?;
        let mut length = file.metadata().map_err(at)?.len();
        if length > head.bytes {
            file.set_len(0).map_err(at)?;
            length = 0;
        }
        if length == head.bytes {
            return Ok(());
        }
        let mut response = self.remote.get(&self.commit, name, length).await?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            file.set_len(0).map_err(at)?;
            length = 0;
        }
        loop {
            let chunk = response.chunk().await;
            let Some(chunk) = chunk.map_err(|error| self.remote.unreachable(&error))? else {
                break;
            };
            file.write_all(&chunk).map_err(at)?;
            length = length.saturating_add(to_u64(chunk.len()));
            if length > head.bytes {
                // The next attempt starts from the beginning.
                return Err(HubError::Damaged {
                    file: name.to_owned(),
                });
            }
            on_progress(length);
        }
        if length == head.bytes {
            return Ok(());
        }
        Err(HubError::Unreachable {
            hub: self.remote.hub(),
            why: format!("{name} ended early"),
        })
    }
}

/// Returns the length of a file, or 0 if it is missing.
fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |found| found.len())
}

/// Syncs a downloaded file to disk before it is renamed and, if its `ETag` is a SHA-256, checks that digest.
fn sync_and_verify(path: &Path, etag: &str) -> io::Result<bool> {
    let mut file = File::open(path)?;
    file.sync_all()?;
    if etag.len() != 64 || !etag.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(true);
    }
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; DIGEST_BYTES];
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            break;
        }
        digest.update(buffer.get(..read).debug_unwrap_or_default());
    }
    let digest = digest.finish();
    let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    Ok(digits.collect::<String>().eq_ignore_ascii_case(etag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_must_match_its_sha256_etag() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        fs::write(&path, "abc").expect("written");
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert!(sync_and_verify(&path, digest).expect("readable"));
        // The git hash, which is the `ETag` of small files, is not checked.
        assert!(
            sync_and_verify(&path, "f2ba8f84ab5c1bce84a7b441cb1959cfc7093b7f").expect("readable")
        );
        fs::write(&path, "abd").expect("written");
        assert!(!sync_and_verify(&path, digest).expect("readable"));
    }
}
