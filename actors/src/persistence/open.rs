//! Opening the disk tier's folders. A block folder that fails or hangs is left out until the next start.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, io, thread};

use ultrakv_disk::{Folder, Member, OpenError, Stores};

/// A block folder is given up when opening it makes no progress for this long.
const STALL: Duration = Duration::from_secs(10);

/// A folder's device and inode.
type Identity = (u64, u64);
/// A block folder's identity, if it exists, and the open folder, unless it is the main one.
type Opened = (Option<Identity>, Result<Option<Member>, OpenError>);

fn identity(path: &Path) -> Option<Identity> {
    fs::metadata(path)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

fn member(path: &Path, progress: impl Fn()) -> Result<Member, OpenError> {
    let folder = Arc::new(Folder::open(path)?);
    let device = identity(path).map_or(0, |(device, _)| device);
    Member::open(path.display().to_string(), device, folder, progress)
}

/// A block folder that a thread is opening.
struct Opening {
    files: Arc<AtomicU64>,
    opened: Receiver<Opened>,
}

impl Opening {
    fn begin(path: PathBuf, main: Option<Identity>) -> io::Result<Self> {
        let (files, (sender, opened)) = (Arc::new(AtomicU64::new(0)), sync_channel(1));
        let counter = Arc::clone(&files);
        thread::Builder::new().spawn(move || {
            let progress = || _ = counter.fetch_add(1, Ordering::Relaxed);
            let other = (identity(&path) != main).then(|| member(&path, progress));
            // The folder may have been given up.
            let _ = sender.send((identity(&path), other.transpose()));
        })?;
        Ok(Self { files, opened })
    }

    fn wait(&self) -> Opened {
        loop {
            let files = self.files.load(Ordering::Relaxed);
            match self.opened.recv_timeout(STALL) {
                Ok(opened) => return opened,
                Err(RecvTimeoutError::Timeout) if self.files.load(Ordering::Relaxed) > files => {}
                Err(_) => {
                    return (
                        None,
                        Err(io::Error::other("the disk does not respond").into()),
                    );
                }
            }
        }
    }
}

/// Opens the main folder, and the block folders in parallel; see [`Stores::new`] for `budget`.
pub(super) fn stores(
    path: &Path,
    block_paths: &[PathBuf],
    budget: impl FnOnce(u64) -> u64,
) -> Result<Stores, OpenError> {
    let (main, main_identity) = (member(path, || ())?, identity(path));
    let begin = |path: &PathBuf| Opening::begin(path.clone(), main_identity);
    let openings: Vec<Opening> = block_paths.iter().map(begin).collect::<io::Result<_>>()?;
    let (mut others, mut unopened, mut seen) = (Vec::new(), Vec::new(), Vec::new());
    let mut is_main_used = block_paths.is_empty();
    for (path, opening) in block_paths.iter().zip(openings) {
        let (identity, opened) = opening.wait();
        if let Some((_, first)) = seen.iter().find(|(seen, _)| Some(*seen) == identity) {
            let (first, second) = (PathBuf::clone(first), path.clone());
            return Err(OpenError::SameFolder { first, second });
        }
        seen.extend(identity.map(|identity| (identity, path.clone())));
        match opened {
            Ok(Some(member)) => others.push(member),
            Ok(None) => is_main_used = true,
            Err(OpenError::Newer { file, found }) => {
                let file = path.join(file).display().to_string();
                return Err(OpenError::Newer { file, found });
            }
            Err(error) => {
                tracing::error!(folder = %path.display(), %error, "a block folder cannot be opened; the node runs without it");
                unopened.push((path.display().to_string(), error.to_string()));
            }
        }
    }
    Ok(Stores::new(main, is_main_used, others, unopened, budget))
}
