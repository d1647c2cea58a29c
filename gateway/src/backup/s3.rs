//! Transfers of archives to and from S3, which outlast short outages and slow links.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, GetOptions, GetRange, ObjectMeta, ObjectStore as _,
    ObjectStoreExt as _, RetryConfig, WriteMultipart,
};
use ultrakv_base::to_u64;

use super::{BackupError, Chunks, PART_TIME_MAX, STALL, Summary, Verifier, received};

/// The part size of a multipart upload. S3 allows 10 000 parts, so an archive can have 312 GiB.
const PART_BYTES: usize = 32 << 20;
const PARTS_IN_FLIGHT: usize = 2;
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The clients of one bucket.
pub(super) struct Bucket {
    pub(super) client: AmazonS3,
    /// The S3 client for uploads. It has a longer read timeout, because that timeout also runs while a part is being sent.
    uploader: AmazonS3,
}

pub(super) fn s3_error(error: object_store::Error) -> BackupError {
    match error {
        object_store::Error::NotFound { .. } => BackupError::NotFound,
        error => BackupError::Storage(error.to_string()),
    }
}

impl Bucket {
    /// Creates the clients, configured by the `AWS_*` environment variables.
    pub(super) fn new(name: &str) -> Result<Self, BackupError> {
        let client = |read_timeout: Duration| {
            let retry = RetryConfig {
                backoff: BackoffConfig {
                    max_backoff: BACKOFF_MAX,
                    ..BackoffConfig::default()
                },
                max_retries: usize::MAX,
                retry_timeout: STALL,
            };
            // The default timeout of 30 s covers a whole download.
            let client = AmazonS3Builder::from_env()
                .with_bucket_name(name)
                .with_retry(retry)
                .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "24h")
                .with_config(
                    AmazonS3ConfigKey::Client(ClientConfigKey::ReadTimeout),
                    format!("{}s", read_timeout.as_secs()),
                )
                .build();
            client.map_err(|error| BackupError::Location(error.to_string()))
        };
        Ok(Self {
            client: client(Duration::from_secs(30))?,
            uploader: client(PART_TIME_MAX)?,
        })
    }

    /// The size and the bytes of an object.
    pub(super) async fn download(
        self: &Arc<Self>,
        key: &Path,
    ) -> Result<(u64, Chunks), BackupError> {
        let object = self.client.get(key).await.map_err(s3_error)?;
        let download = Download {
            bucket: Arc::clone(self),
            meta: object.meta.clone(),
            body: object.into_stream(),
            offset: 0,
        };
        let size = download.meta.size;
        Ok((size, received(stream::try_unfold(download, Download::next))))
    }

    /// Verifies an archive while it is uploaded. A failed upload replaces nothing.
    pub(super) async fn upload(&self, key: &Path, chunks: Chunks) -> Result<Summary, BackupError> {
        let upload = self.uploader.put_multipart(key).await.map_err(s3_error)?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
        let uploaded = upload_parts(chunks, &mut upload).await;
        if uploaded.is_ok() {
            upload.finish().await.map_err(s3_error)?;
        } else if let Err(error) = upload.abort().await {
            tracing::warn!(code = "backup_storage", %error, "failed to abort the upload of a backup");
        }
        uploaded
    }
}

async fn upload_parts(
    mut chunks: Chunks,
    upload: &mut WriteMultipart,
) -> Result<Summary, BackupError> {
    let mut verifier = Verifier::default();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        verifier.update(&chunk)?;
        upload
            .wait_for_capacity(PARTS_IN_FLIGHT)
            .await
            .map_err(s3_error)?;
        upload.write(&chunk);
    }
    verifier.finish()
}

struct Download {
    bucket: Arc<Bucket>,
    meta: ObjectMeta,
    body: BoxStream<'static, object_store::Result<Bytes>>,
    offset: u64,
}

impl Download {
    /// Returns the next chunk of a download. After an error it resumes with a new range request, because the S3 client resumes by itself
    /// only soon after its request began.
    async fn next(mut self) -> object_store::Result<Option<(Bytes, Self)>> {
        let mut next = self.body.next().await;
        if matches!(next, Some(Err(_))) {
            let options = GetOptions {
                range: Some(GetRange::Offset(self.offset)),
                if_match: self.meta.e_tag.clone(),
                ..GetOptions::default()
            };
            let rest = self.bucket.client.get_opts(&self.meta.location, options);
            self.body = rest.await?.into_stream();
            next = self.body.next().await;
        }
        Ok(next.transpose()?.map(|chunk| {
            self.offset += to_u64(chunk.len());
            (chunk, self)
        }))
    }
}
