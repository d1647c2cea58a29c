//! Where archives are kept: files and folders, or objects and prefixes on S3.
//!
//! An archive is verified while it is written, and appears under its name only when it is complete.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use serde::Serialize;
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use ultrakv_actors::UnixMs;
use ultrakv_cluster::backup::check_space;

use super::s3::{Bucket, s3_error};
use super::{BackupError, Chunks, Summary, Verifier, verify};

const PREFIX: &str = "ultrakv-";
const SUFFIX: &str = ".ukvb";
/// The length of a time such as `2026-01-31T23_59_59.999Z`.
const TIME_BYTES: usize = 24;
const READ_BYTES: usize = 1 << 20;
/// The groups of environment variables that can supply S3 credentials. One group must be fully set, or the client would fall back to an
/// instance metadata service that was not configured.
const CREDENTIAL_VARIABLES: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &[
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ],
    &["AWS_METADATA_ENDPOINT"],
];

/// The location of an archive or of a folder of archives, on disk or in S3.
#[derive(Clone)]
pub struct Location(Backend);

#[derive(Clone)]
enum Backend {
    Local(PathBuf),
    S3(Arc<Bucket>, ObjectPath),
}

/// An archive in a folder, as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Archive {
    /// The archive's name in the folder.
    pub name: String,
    /// When the backup was begun.
    pub created_unix_ms: u64,
    /// The service that the archive holds; `None` if it is of the whole cluster.
    pub service: Option<String>,
    /// The archive's size in bytes.
    pub bytes: u64,
}

/// The rule for which archives are kept when a folder is pruned.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// Archives younger than this are kept.
    pub age: Duration,
    /// The number of newest intact archives to keep, for the whole cluster and for each service.
    pub newest: usize,
}

impl Archive {
    /// The name that an archive gets in a folder.
    #[must_use]
    pub fn name_for(now: UnixMs, service: Option<&str>) -> String {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(now.0));
        let service = service.map_or_else(String::new, |service| format!("-{service}"));
        let name = format!("{PREFIX}{time}{service}{SUFFIX}");
        name.replace(|letter: char| !is_plain(letter), "_")
    }

    /// Parses an archive's file name, if it has the form that [`Archive::name_for`] gives.
    pub(crate) fn parse(name: &str, bytes: u64) -> Option<Self> {
        let middle = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
        let (time, rest) = middle.split_at_checked(TIME_BYTES)?;
        let service = rest.strip_prefix('-');
        if !name.chars().all(is_plain) || service.is_none() && !rest.is_empty() {
            return None;
        }
        let time = humantime::parse_rfc3339(&time.replace('_', ":")).ok()?;
        Some(Self {
            name: name.to_owned(),
            created_unix_ms: time
                .duration_since(UNIX_EPOCH)
                .ok()?
                .as_millis()
                .try_into()
                .ok()?,
            service: service.map(str::to_owned),
            bytes,
        })
    }

    fn age(&self, now: UnixMs) -> Duration {
        Duration::from_millis(now.0.saturating_sub(self.created_unix_ms))
    }
}

fn is_plain(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "._-".contains(letter)
}

fn read_error(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::NotFound => BackupError::NotFound,
        _ => error.into(),
    }
}

impl Location {
    /// Reads a path or `s3://BUCKET/KEY`. S3 is configured by the `AWS_*` environment variables.
    ///
    /// # Errors
    /// If it is neither, or S3 is not configured.
    pub fn parse(text: &str) -> Result<Self, BackupError> {
        let Some(address) = text.strip_prefix("s3://") else {
            if text.is_empty() || text.contains("://") {
                return Err(BackupError::Location(
                    "it is neither a path nor an s3:// URL".to_owned(),
                ));
            }
            return Ok(Self(Backend::Local(text.into())));
        };
        let (bucket, key) = address.split_once('/').unwrap_or((address, ""));
        if bucket.is_empty() || !bucket.chars().all(is_plain) {
            return Err(BackupError::Location(
                "the bucket's name is invalid".to_owned(),
            ));
        }
        if !CREDENTIAL_VARIABLES
            .iter()
            .any(|group| group.iter().all(|name| std::env::var(name).is_ok()))
        {
            let reason =
                "S3 needs credentials, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
            return Err(BackupError::Location(reason.to_owned()));
        }
        let key =
            ObjectPath::parse(key).map_err(|error| BackupError::Location(error.to_string()))?;
        Ok(Self(Backend::S3(Arc::new(Bucket::new(bucket)?), key)))
    }

    /// The archive with this name in this folder.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        Self(match &self.0 {
            Backend::Local(folder) => Backend::Local(folder.join(name)),
            Backend::S3(store, prefix) => Backend::S3(Arc::clone(store), prefix.clone().join(name)),
        })
    }

    /// The archives in this folder, oldest first. Files with other names are ignored.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub async fn list(&self) -> Result<Vec<Archive>, BackupError> {
        let mut archives = Vec::new();
        match &self.0 {
            Backend::Local(folder) => {
                let mut files = fs::read_dir(folder).await.map_err(read_error)?;
                while let Some(file) = files.next_entry().await? {
                    // A file may be removed meanwhile.
                    if let Ok(metadata) = file.metadata().await
                        && !metadata.is_dir()
                    {
                        archives.extend(Archive::parse(
                            &file.file_name().to_string_lossy(),
                            metadata.len(),
                        ));
                    }
                }
            }
            Backend::S3(store, prefix) => {
                let listed = store
                    .client
                    .list_with_delimiter(Some(prefix))
                    .await
                    .map_err(s3_error)?;
                for object in listed.objects {
                    archives.extend(Archive::parse(
                        object.location.filename().unwrap_or_default(),
                        object.size,
                    ));
                }
            }
        }
        archives.sort_by_key(|archive| archive.created_unix_ms);
        Ok(archives)
    }

    /// Deletes the archives in this folder that are not retained, and returns them.
    ///
    /// # Errors
    /// If the folder cannot be read, or an archive cannot be deleted.
    pub async fn prune(
        &self,
        retention: Retention,
        now: UnixMs,
    ) -> Result<Vec<Archive>, BackupError> {
        let archives = self.list().await?;
        let mut expired = Vec::new();
        for service in BTreeSet::from_iter(archives.iter().map(|archive| &archive.service)) {
            let mut rest = Vec::from_iter(archives.iter().filter(|it| it.service == *service));
            let old = rest.partition_point(|archive| archive.age(now) >= retention.age);
            let mut missing = retention.newest;
            // Verifying reads whole archives, so it is done only while one could be deleted.
            while old > 0
                && (1..rest.len()).contains(&missing)
                && let Some(newest) = rest.pop()
            {
                missing -= usize::from(self.is_intact(newest).await?);
            }
            if missing == 0 {
                expired.extend(rest.into_iter().take(old).rev().cloned());
            }
        }
        for archive in &expired {
            match self.join(&archive.name).0 {
                Backend::Local(path) => fs::remove_file(path).await?,
                Backend::S3(store, key) => store.client.delete(&key).await.map_err(s3_error)?,
            }
        }
        Ok(expired)
    }

    async fn is_intact(&self, archive: &Archive) -> Result<bool, BackupError> {
        let (_, chunks) = self.join(&archive.name).read().await?;
        match verify(chunks).await {
            Err(error @ (BackupError::Damaged(_) | BackupError::Newer(_))) => {
                tracing::warn!(code = "backup_unreadable", name = archive.name, %error, "an archive does not count as kept");
                Ok(false)
            }
            verified => verified.map(|_| true),
        }
    }

    /// The size and the bytes of this archive.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub async fn read(&self) -> Result<(u64, Chunks), BackupError> {
        match &self.0 {
            Backend::Local(path) => {
                let file = File::open(path).await.map_err(read_error)?;
                let metadata = file.metadata().await?;
                if metadata.is_dir() {
                    return Err(BackupError::Location(
                        "it is a folder, not an archive".to_owned(),
                    ));
                }
                Ok((metadata.len(), file_chunks(file)))
            }
            Backend::S3(bucket, key) => bucket.download(key).await,
        }
    }

    /// Writes this archive, replacing any other of its name. A file gets mode 600, and missing folders mode 700.
    ///
    /// # Errors
    /// If the bytes are not an intact archive, or cannot be stored. Nothing is replaced then.
    pub async fn write(&self, mut chunks: Chunks) -> Result<Summary, BackupError> {
        match &self.0 {
            Backend::Local(path) => write_file(path, &mut chunks).await,
            Backend::S3(bucket, key) => bucket.upload(key, chunks).await,
        }
    }
}

async fn write_file(path: &Path, chunks: &mut Chunks) -> Result<Summary, BackupError> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or_else(|| Path::new("."));
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(folder).await?;
    // It has mode 600, and is removed when it is dropped.
    let partial = tempfile::NamedTempFile::with_prefix_in(".ultrakv-partial-", folder);
    let (file, partial) = partial
        .map_err(|error| io::Error::from(error.kind()))?
        .into_parts();
    let mut file = File::from_std(file);
    let summary = copy(chunks, &mut file, Verifier::default()).await?;
    file.sync_all().await?;
    partial.persist(path).map_err(|error| error.error)?;
    File::open(folder).await?.sync_all().await?;
    Ok(summary)
}

/// Verifies an archive while it copies it to a file.
pub(super) async fn copy(
    chunks: &mut Chunks,
    file: &mut File,
    mut verifier: Verifier,
) -> Result<Summary, BackupError> {
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        verifier.update(&chunk)?;
        check_space(file)?;
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    verifier.finish()
}

/// The bytes of a file from its position on.
pub(super) fn file_chunks(file: File) -> Chunks {
    stream::try_unfold(file, read_chunk).boxed()
}

async fn read_chunk(mut file: File) -> Result<Option<(Bytes, File)>, BackupError> {
    let mut chunk = BytesMut::with_capacity(READ_BYTES);
    let length = file.read_buf(&mut chunk).await?;
    Ok((length > 0).then(|| (chunk.freeze(), file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(ms: u64, service: Option<&str>) -> Archive {
        Archive::parse(&Archive::name_for(UnixMs(ms), service), 1).unwrap()
    }

    #[test]
    fn a_name_holds_the_time_and_the_service_and_no_path() {
        let named = archive(61_001, Some("a/b"));
        assert_eq!(named.name, "ultrakv-1970-01-01T00_01_01.001Z-a_b.ukvb");
        assert_eq!(
            (named.created_unix_ms, named.service.as_deref()),
            (61_001, Some("a_b"))
        );
        assert_eq!(Archive::parse(&named.name.replace("a_b", "/../b"), 1), None);
        assert_eq!(Archive::parse("ultrakv-mine.ukvb", 1), None);
    }
}
