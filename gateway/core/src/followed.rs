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

/// Between two looks at the files, which are few and small.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// A file's digest, or the kind of error that reading it gave.
type Fingerprint = Result<[u8; 32], io::ErrorKind>;

/// A value that follows its files.
pub(crate) struct Followed<T> {
    /// The setting that names the files.
    key: &'static str,
    files: Vec<PathBuf>,
    made: ArcSwap<T>,
    make: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    seen: Mutex<Vec<Fingerprint>>,
}

/// The result of checking the files for changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadOutcome {
    /// They are as they were.
    Same,
    /// What they make now is in use.
    Changed,
    /// They changed, and nothing can be made of them.
    Refused,
}

impl<T: Send + Sync + 'static> Followed<T> {
    /// Makes it for the first time.
    ///
    /// # Errors
    /// What `make` says.
    pub(crate) fn new<E: fmt::Display>(
        key: &'static str,
        files: Vec<PathBuf>,
        make: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        // Before the first reading: what changes after it is seen by the next look.
        let seen = Mutex::new(prints(&files));
        let made = ArcSwap::from_pointee(make()?);
        Ok(Arc::new(Self {
            key,
            files,
            made,
            make: Box::new(move || make().map_err(|error| error.to_string())),
            seen,
        }))
    }

    /// One that no file changes.
    #[cfg(test)]
    pub(crate) fn fixed(made: T) -> Arc<Self> {
        Arc::new(Self {
            key: "test",
            files: Vec::new(),
            made: ArcSwap::from_pointee(made),
            make: Box::new(|| Err("it is fixed".to_owned())),
            seen: Mutex::default(),
        })
    }

    /// As it is now.
    pub(crate) fn now(&self) -> Arc<T> {
        self.made.load_full()
    }

    /// Looks at the files, and makes it anew when they changed.
    pub(crate) fn look(&self) -> ReloadOutcome {
        let mut seen = self.seen.lock();
        let now = prints(&self.files);
        if *seen == now {
            return ReloadOutcome::Same;
        }
        *seen = now;
        match (self.make)() {
            Ok(made) => {
                self.made.store(Arc::new(made));
                tracing::info!(setting = self.key, "reloaded the changed files");
                ReloadOutcome::Changed
            }
            Err(error) => {
                tracing::error!(setting = self.key, %error, "the changed files are invalid; keeping the previous contents");
                ReloadOutcome::Refused
            }
        }
    }

    /// Looks again and again, until it is told to stop.
    pub(crate) fn follow(self: &Arc<Self>, stop: CancellationToken) {
        let followed = Arc::clone(self);
        drop(tokio::spawn(async move {
            while stop
                .run_until_cancelled(tokio::time::sleep(LOOK_EVERY))
                .await
                .is_some()
            {
                let followed = Arc::clone(&followed);
                // A panic while reading is logged by the panic hook; what is there stays.
                let _ = tokio::task::spawn_blocking(move || followed.look()).await;
            }
        }));
    }
}

impl<T> fmt::Debug for Followed<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Followed")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

fn prints(files: &[PathBuf]) -> Vec<Fingerprint> {
    let print = |path: &PathBuf| match fs::read(path) {
        Ok(bytes) => Ok(*blake3::hash(&bytes).as_bytes()),
        Err(error) => Err(error.kind()),
    };
    files.iter().map(print).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_stays_until_what_replaces_it_is_whole() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("number");
        let write = |text: &str| fs::write(&path, text).expect("written");
        write("1");
        let read = path.clone();
        let make = move || -> Result<u32, String> {
            let text = fs::read_to_string(&read).map_err(|error| error.to_string())?;
            text.parse().map_err(|_| "no number".to_owned())
        };
        let number = Followed::new("test", vec![path.clone()], make).expect("a number");
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Same, 1));
        write("2");
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Changed, 2));
        write("two");
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Refused, 2));
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Same, 2));
        fs::remove_file(&path).expect("removed");
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Refused, 2));
        write("3");
        assert_eq!((number.look(), *number.now()), (ReloadOutcome::Changed, 3));
    }

    #[test]
    fn what_cannot_be_made_at_first_is_an_error() {
        let made = Followed::new("test", Vec::new(), || Err::<(), _>("no"));
        assert_eq!(made.expect_err("nothing to make it from"), "no");
    }
}
