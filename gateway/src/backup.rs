//! Backups on a node: their storage, the one operation that runs at a time, and the schedule.
//!
//! The archive format, and reading and writing the cluster, are in [`ultrakv_cluster::backup`].

pub(crate) mod operation;
mod s3;
pub(crate) mod schedule;
mod store;

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
pub use store::{Archive, Location, Retention};
pub use ultrakv_cluster::backup::{BackupError, Chunks, Restored, Summary, Verifier};

/// How long the transfer of an archive may make no progress.
const STALL: Duration = Duration::from_secs(120);
/// How long the upload of one part to S3 may take.
pub(crate) const PART_TIME_MAX: Duration = Duration::from_mins(30);

/// Wraps a network byte stream so that it fails if it stalls.
pub fn received<E: Display + Send + 'static>(
    bytes: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Chunks {
    let chunks = bytes.map_err(|error| BackupError::Interrupted(error.to_string()));
    stream::try_unfold(chunks.boxed(), next_in_time).boxed()
}

async fn next_in_time(mut chunks: Chunks) -> Result<Option<(Bytes, Chunks)>, BackupError> {
    let next = tokio::time::timeout(STALL, chunks.next()).await;
    let next = next.map_err(|_| BackupError::Interrupted("no data arrived in time".to_owned()))?;
    Ok(next.transpose()?.map(|chunk| (chunk, chunks)))
}

/// Reads an archive to its end, and checks all of it.
///
/// # Errors
/// If the archive is not intact, or cannot be read.
pub async fn verify(mut chunks: Chunks) -> Result<Summary, BackupError> {
    let mut verifier = Verifier::default();
    while let Some(chunk) = chunks.next().await {
        verifier.update(&chunk?)?;
    }
    verifier.finish()
}
