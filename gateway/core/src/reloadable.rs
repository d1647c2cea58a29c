//! A value that is built from files and reloaded when they change.
//!
//! The old value stays until a new one is built, so a partial or invalid file only causes a log line. Files are compared by
//! content, which detects every way of replacing them.

use std::fmt;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The interval at which reloadable files are checked for changes. The files are few and small.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A file's digest, or the kind of error that reading it gave.
type Fingerprint = Result<[u8; 32], io::ErrorKind>;

/// A value that is rebuilt when its files change.
pub(crate) struct Reloadable<T> {
    /// The setting that names the reloadable files.
    key: &'static str,
    files: Vec<PathBuf>,
    value: ArcSwap<T>,
    make: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    seen: Mutex<Vec<Fingerprint>>,
}

/// The result of checking the files for changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadOutcome {
    /// The files are unchanged.
    Same,
    /// The files changed, and the new value is in use.
    Changed,
    /// The files changed but are invalid, so the old value stays.
    Refused,
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Builds the reloadable value from its files for the first time.
    ///
    /// # Errors
    /// If `make` fails.
    pub(crate) fn new<E: fmt::Display>(
        key: &'static str,
        files: Vec<PathBuf>,
        make: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        // Take the fingerprints before the first read, so that the next poll detects any later change.
        let seen = Mutex::new(fingerprints(&files));
        let value = ArcSwap::from_pointee(make()?);
        Ok(Arc::new(Self {
            key,
            files,
            value,
            make: Box::new(move || make().map_err(|error| error.to_string())),
            seen,
        }))
    }

    /// A fixed value without files.
    #[cfg(test)]
    pub(crate) fn fixed(value: T) -> Arc<Self> {
        Arc::new(Self {
            key: "test",
            files: Vec::new(),
            value: ArcSwap::from_pointee(value),
            make: Box::new(|| Err("it is fixed".to_owned())),
            seen: Mutex::default(),
        })
    }

    /// The value as last built from its files.
    pub(crate) fn now(&self) -> Arc<T> {
        self.value.load_full()
    }

    /// Checks the files, and rebuilds the value if they changed.
    pub(crate) fn reload(&self) -> ReloadOutcome {
        let mut seen = self.seen.lock();
        let now = fingerprints(&self.files);
        if *seen == now {
            return ReloadOutcome::Same;
        }
        *seen = now;
        match (self.make)() {
            Ok(value) => {
                self.value.store(Arc::new(value));
                tracing::info!(setting = self.key, "reloaded the changed files");
                ReloadOutcome::Changed
            }
            Err(error) => {
                tracing::error!(
                    code = "reload_failed", setting = self.key, %error,
                    "the changed files are invalid; keeping the previous contents"
                );
                ReloadOutcome::Refused
            }
        }
    }

    /// Polls the files in the background until `stop` is cancelled.
    pub(crate) fn follow(self: &Arc<Self>, stop: CancellationToken) {
        let reloadable = Arc::clone(self);
        drop(tokio::spawn(async move {
            while stop
                .run_until_cancelled(tokio::time::sleep(POLL_INTERVAL))
                .await
                .is_some()
            {
                let reloadable = Arc::clone(&reloadable);
                // A panic while reading is logged by the panic hook, and the old value stays.
                let _ = tokio::task::spawn_blocking(move || reloadable.reload()).await;
            }
        }));
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Followed")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

fn fingerprints(files: &[PathBuf]) -> Vec<Fingerprint> {
    let fingerprint = |path: &PathBuf| match fs::read(path) {
        Ok(bytes) => Ok(*blake3::hash(&bytes).as_bytes()),
        Err(error) => Err(error.kind()),
    };
    files.iter().map(fingerprint).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_value_stays_until_the_new_one_is_valid() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("number");
        let write = |text: &str| fs::write(&path, text).expect("written");
        write("1");
        let read = path.clone();
        let make = move || -> Result<u32, String> {
            let text = fs::read_to_string(&read).map_err(|error| error.to_string())?;
            text.parse().map_err(|_| "no number".to_owned())
        };
        let number = Reloadable::new("test", vec![path.clone()], make).expect("a number");
        assert_eq!((number.reload(), *number.now()), (ReloadOutcome::Same, 1));
        write("2");
        assert_eq!(
            (number.reload(), *number.now()),
            (ReloadOutcome::Changed, 2)
        );
        write("two");
        assert_eq!(
            (number.reload(), *number.now()),
            (ReloadOutcome::Refused, 2)
        );
        assert_eq!((number.reload(), *number.now()), (ReloadOutcome::Same, 2));
        fs::remove_file(&path).expect("removed");
        assert_eq!(
            (number.reload(), *number.now()),
            (ReloadOutcome::Refused, 2)
        );
        write("3");
        assert_eq!(
            (number.reload(), *number.now()),
            (ReloadOutcome::Changed, 3)
        );
    }

    #[test]
    fn invalid_initial_files_are_an_error() {
        let value = Reloadable::new("test", Vec::new(), || Err::<(), _>("no"));
        assert_eq!(value.expect_err("nothing to make it from"), "no");
    }
}
