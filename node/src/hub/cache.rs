//! The on-disk model cache, shared with Python's `huggingface_hub`.
//!
//! ```text
//! models--ORG--NAME/refs/REVISION            the commit of a branch or tag
//!                   snapshots/COMMIT/FILE    a link to the file's blob at that commit
//!                   blobs/ETAG               the complete file; ETAG.incomplete during the download
//!                   .no_exist/COMMIT/FILE    marker: the model has no such file
//! .locks/models--ORG--NAME/ETAG.lock         held by the process that downloads the blob
//! ```

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::error::HubError;
use super::name::{ModelName, is_commit};
use super::progress::DownloadProgress;

/// The content of a marker for an absence that the hub confirmed. An empty marker is not trusted, because the first release wrote
/// one on any 404. `huggingface_hub` only checks that a marker exists.
const CONFIRMED: &str = "confirmed\n";

/// The paths of one model in the local Hugging Face cache.
pub(super) struct ModelCache {
    folder: PathBuf,
    locks: PathBuf,
}

impl ModelCache {
    /// Returns a model's paths below `all`, the folder that all models share.
    pub(super) fn new(all: &Path, name: &ModelName) -> Self {
        let own = format!("models--{}", name.id.replace('/', "--"));
        Self {
            folder: all.join(&own),
            locks: all.join(".locks").join(own),
        }
    }

    /// The model's folder.
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the commit of a revision's last complete download. A commit hash resolves to itself.
    pub(super) fn commit(&self, revision: &str) -> Option<String> {
        if is_commit(revision) {
            return Some(revision.to_owned());
        }
        let text = fs::read_to_string(self.folder.join("refs").join(revision)).ok()?;
        let commit = text.trim();
        is_commit(commit).then(|| commit.to_owned())
    }

    /// Records the commit of a revision. If the cache is read-only, the hub has to be queried again next time.
    pub(super) fn remember(&self, revision: &str, commit: &str) {
        if self.commit(revision).as_deref() == Some(commit) {
            return;
        }
        let path = self.folder.join("refs").join(revision);
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{}", std::process::id()));
        let written = make_parent(&path)
            .and_then(|()| fs::write(&temporary, commit))
            .and_then(|()| fs::rename(&temporary, &path));
        if written.is_err() {
            let _ = fs::remove_file(&temporary);
        }
    }

    /// The folder of the model as it is at a commit.
    pub(super) fn snapshot(&self, commit: &str) -> PathBuf {
        self.folder.join("snapshots").join(commit)
    }

    /// Whether a file is completely cached.
    pub(super) fn has(&self, commit: &str, file: &str) -> bool {
        self.snapshot(commit).join(file).exists()
    }

    /// Whether the hub confirmed earlier that the file does not exist.
    pub(super) fn lacks(&self, commit: &str, file: &str) -> bool {
        fs::read_to_string(self.no_file(commit, file)).is_ok_and(|marker| marker == CONFIRMED)
    }

    /// Records that a file does not exist, if the cache is writable.
    pub(super) fn mark_lacking(&self, commit: &str, file: &str) {
        let path = self.no_file(commit, file);
        let _ = make_parent(&path).and_then(|()| fs::write(&path, CONFIRMED));
    }

    fn no_file(&self, commit: &str, file: &str) -> PathBuf {
        self.folder.join(".no_exist").join(commit).join(file)
    }

    /// The path of the blob with this `ETag`.
    pub(super) fn blob(&self, etag: &str) -> PathBuf {
        self.folder.join("blobs").join(etag)
    }

    /// The path of the blob while its download is incomplete.
    pub(super) fn partial(&self, etag: &str) -> PathBuf {
        self.blob(&format!("{etag}.incomplete"))
    }

    /// Creates the folders for blobs and for a snapshot's links.
    pub(super) fn make(&self, commit: &str) -> Result<(), HubError> {
        for folder in [self.folder.join("blobs"), self.snapshot(commit)] {
            fs::create_dir_all(&folder).map_err(|source| HubError::cache(&folder, source))?;
        }
        Ok(())
    }

    /// Locks a blob for downloading, waiting for any other process that holds the lock. On a file system without locks two
    /// processes may write at once; the result then fails the digest check.
    pub(super) async fn lock(
        &self,
        etag: &str,
        progress: &mut dyn DownloadProgress,
    ) -> Result<File, HubError> {
        let path = self.locks.join(format!("{etag}.lock"));
        let failed = |source| HubError::cache(&path, source);
        let file = make_parent(&path).and_then(|()| File::create(&path));
        let file = file.map_err(failed)?;
        if !matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(file);
        }
        progress.info("waiting for another process that is downloading the same file");
        let waiting = tokio::task::spawn_blocking(move || file.lock().map(|()| file));
        let locked = waiting.await.map_err(io::Error::other);
        locked.flatten().map_err(failed)
    }

    /// Puts a blob into a snapshot, under the file's name.
    pub(super) fn link(&self, commit: &str, file: &str, etag: &str) -> Result<(), HubError> {
        let link = self.snapshot(commit).join(file);
        if link.exists() {
            return Ok(());
        }
        // Removes a dangling link to a deleted blob.
        let _ = fs::remove_file(&link);
        // Relative, so that the cache can be moved and mounted elsewhere.
        match symlink(Path::new("../../blobs").join(etag), &link) {
            // Another process created the link first.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            made => made.map_err(|source| HubError::cache(&link, source)),
        }
    }
}

fn make_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "12fd25f77366fa6b3b4b768ec3050bf629380bac";

    #[test]
    fn paths_match_those_of_huggingface_hub() {
        let all = tempfile::tempdir().expect("a folder");
        let name: ModelName = "acme/tiny@v1".parse().expect("a name");
        let cache = ModelCache::new(all.path(), &name);
        assert_eq!(cache.commit("v1"), None);
        assert_eq!(cache.commit(COMMIT).as_deref(), Some(COMMIT));
        cache.make(COMMIT).expect("folders");
        fs::write(cache.partial("abc"), "{").expect("written");
        cache.link(COMMIT, "config.json", "abc").expect("linked");
        assert!(!cache.has(COMMIT, "config.json"), "half a file is none");
        fs::rename(cache.partial("abc"), cache.blob("abc")).expect("moved");
        cache.link(COMMIT, "config.json", "abc").expect("again");
        cache.mark_lacking(COMMIT, "chat_template.jinja");
        cache.remember("v1", COMMIT);

        let model = all.path().join("models--acme--tiny");
        let read = |path: &str| fs::read_to_string(model.join(path)).expect("a file");
        assert_eq!(read("refs/v1"), COMMIT);
        assert_eq!(read(&format!("snapshots/{COMMIT}/config.json")), "{");
        assert_eq!(
            read(&format!(".no_exist/{COMMIT}/chat_template.jinja")),
            CONFIRMED
        );
        assert_eq!(fs::read_dir(model.join("refs")).expect("refs").count(), 1);
        assert_eq!(cache.commit("v1").as_deref(), Some(COMMIT));
        assert!(cache.has(COMMIT, "config.json") && cache.lacks(COMMIT, "chat_template.jinja"));
    }
}
