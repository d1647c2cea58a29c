//! Downloads the files of one commit into the cache. Cached files are skipped, interrupted downloads resume, and a file gets
//! its final name only when it is complete.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use reqwest::StatusCode;

use super::cache::ModelCache;
use super::error::HubError;
use super::remote::{FileHead, Remote};
use super::watch::Watch;
use crate::format;

/// How often a file is asked for again while nothing new of it arrives.
const FRUITLESS_MAX: u32 = 5;
/// Between two such tries.
const PAUSE: Duration = Duration::from_secs(1);
/// Less than this is here before anybody could read of it.
const TOLD_FROM_BYTES: u64 = 8 << 20;
/// Read at once when a digest is computed.
const DIGEST_BYTES: usize = 1 << 20;

/// One commit of a model, on its way here.
pub(super) struct Fetch<'a> {
    pub(super) remote: &'a Remote<'a>,
    pub(super) cache: &'a ModelCache,
    pub(super) commit: String,
}

/// A file that the model has; with what the hub says of it, unless it is here.
pub(super) struct Found {
    name: String,
    told: Option<FileHead>,
}

impl Fetch<'_> {
    /// Looks for an optional file, here and then at the hub. Only a certain absence is cached, as in `huggingface_hub`.
    pub(super) async fn find(&self, name: &str) -> Result<Option<Found>, HubError> {
        if self.cache.lacks(&self.commit, name) && !self.cache.has(&self.commit, name) {
            return Ok(None);
        }
        match self.need(name).await {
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
    pub(super) async fn need(&self, name: &str) -> Result<Found, HubError> {
        let told = if self.cache.has(&self.commit, name) {
            None
        } else {
            Some(self.remote.head(&self.commit, name).await?)
        };
        let name = name.to_owned();
        Ok(Found { name, told })
    }

    /// Brings all of these that are not here.
    pub(super) async fn bring(
        &self,
        files: &[Found],
        watch: &mut dyn Watch,
    ) -> Result<(), HubError> {
        let missing = files
            .iter()
            .filter_map(|file| Some((file.name.as_str(), file.told.as_ref()?)));
        let missing: Vec<(&str, &FileHead)> = missing.collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.cache.make(&self.commit)?;
        self.check_space(&missing)?;
        let sizes = missing.iter().map(|(_, head)| head.bytes);
        let total = sizes.fold(0, u64::saturating_add);
        let is_told = total >= TOLD_FROM_BYTES;
        if is_told {
            let (size, model, hub) = (format::bytes(total), self.remote.model(), self.remote.hub());
            let place = self.cache.folder().display();
            watch.note(&format!(
                "fetching {size} of {model} from {hub} into {place}"
            ));
        }
        let mut before = 0_u64;
        for (name, head) in missing {
            let _held = self.cache.lock(&head.etag, watch).await?;
            // Another name, another commit or another process may have brought the same bytes.
            if !self.cache.blob(&head.etag).exists() {
                let mut have = |bytes: u64| {
                    if is_told {
                        watch.received(before.saturating_add(bytes), total);
                    }
                };
                self.receive(name, head, &mut have).await?;
            }
            self.cache.link(&self.commit, name, &head.etag)?;
            before = before.saturating_add(head.bytes);
        }
        Ok(())
    }

    /// Tells that there is too little space before the first byte is asked for.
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
        // A file system that does not tell says so when it is full.
        let told = rustix::fs::statvfs(folder).ok();
        let free = told.map(|told| told.f_bavail.saturating_mul(told.f_frsize));
        match free {
            Some(free) if free < needed => Err(HubError::NoSpace {
                folder: folder.to_owned(),
                needed,
                free,
            }),
            _ => Ok(()),
        }
    }

    /// Brings a blob, however often the hub breaks off, as long as each time something arrives.
    async fn receive(
        &self,
        name: &str,
        head: &FileHead,
        have: &mut dyn FnMut(u64),
    ) -> Result<(), HubError> {
        let partial = self.cache.partial(&head.etag);
        let mut fruitless = 0;
        loop {
            let before = length(&partial);
            let Err(error) = self.append(name, head, &partial, have).await else {
                break;
            };
            let has_more = length(&partial) > before;
            fruitless = if has_more { 0 } else { fruitless + 1 };
            match error {
                HubError::Unreachable { .. } if fruitless < FRUITLESS_MAX => {}
                HubError::Answer { .. } => {
                    // Nothing is built upon what no hub answers.
                    let _ = fs::remove_file(&partial);
                    return Err(error);
                }
                _ => return Err(error),
            }
            tokio::time::sleep(PAUSE).await;
        }
        let (file, etag) = (partial.clone(), head.etag.clone());
        let checked = tokio::task::spawn_blocking(move || is_sound(&file, &etag)).await;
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

    /// Asks for what is not here yet of a file, and adds what arrives. A write to the system's memory is too short to be waited for
    /// elsewhere.
    async fn append(
        &self,
        name: &str,
        head: &FileHead,
        partial: &Path,
        have: &mut dyn FnMut(u64),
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
        let mut answer = self.remote.get(&self.commit, name, length).await?;
        if answer.status() != StatusCode::PARTIAL_CONTENT {
            file.set_len(0).map_err(at)?;
            length = 0;
        }
        loop {
            let chunk = answer.chunk().await;
            let Some(chunk) = chunk.map_err(|error| self.remote.unreachable(&error))? else {
                break;
            };
            file.write_all(&chunk).map_err(at)?;
            length = length.saturating_add(u64::try_from(chunk.len()).unwrap_or(u64::MAX));
            if length > head.bytes {
                // Next time it is begun anew.
                return Err(HubError::Damaged {
                    file: name.to_owned(),
                });
            }
            have(length);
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

/// How much of a file is here.
fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |found| found.len())
}

/// Whether a file that is about to get its name is on the disk and, where its `ETag` is a SHA-256, has that digest.
fn is_sound(path: &Path, etag: &str) -> io::Result<bool> {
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
        digest.update(buffer.get(..read).unwrap_or_default());
    }
    let digest = digest.finish();
    let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    Ok(digits.collect::<String>().eq_ignore_ascii_case(etag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_promised_bytes_are_sound() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        fs::write(&path, "abc").expect("written");
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert!(is_sound(&path, digest).expect("readable"));
        // That of git, which names small files, is not computed.
        assert!(is_sound(&path, "f2ba8f84ab5c1bce84a7b441cb1959cfc7093b7f").expect("readable"));
        fs::write(&path, "abd").expect("written");
        assert!(!is_sound(&path, digest).expect("readable"));
    }
}
