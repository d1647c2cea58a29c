//! Opening the disk tier's folders. A block folder that fails or hangs is left out until it can be opened.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, io, thread};

use ultrakv_disk::{Folder, Member, Mounts, OpenError, Storage, Stores, TierPlan};

/// A start does not wait for a block folder whose opening makes no progress for this long.
const STALL: Duration = Duration::from_secs(10);

/// A folder's device and inode.
type Identity = (u64, u64);

/// The outcome of opening a block folder.
struct Opened {
    identity: Option<Identity>,
    /// The open folder and its mount point, unless it is the main one.
    folder: Result<Option<(Member, Mounts)>, OpenError>,
}

fn identity(path: &Path) -> Option<Identity> {
    fs::metadata(path)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

/// Opens a folder, and returns it with its device.
fn storage(path: &Path, mounts: &Mounts) -> io::Result<(u64, Arc<dyn Storage>)> {
    mounts.check(path)?;
    let folder = Folder::open(path)?;
    let device = identity(path).map_or(0, |(device, _)| device);
    Ok((device, Arc::new(folder)))
}

fn member(path: &Path, mounts: &Mounts, progress: impl Fn()) -> Result<Member, OpenError> {
    let (device, folder) = storage(path, mounts)?;
    Member::open(path.display().to_string(), device, folder, progress)
}

fn absent_member(path: PathBuf, mounts: Mounts, error: &OpenError) -> Member {
    let folder = path.display().to_string();
    tracing::error!(
        code = "block_folder_unavailable", folder, %error,
        "a block folder cannot be opened; the node runs without it until it can"
    );
    Member::absent(folder, error.to_string()).with_opener(move || storage(&path, &mounts))
}

/// A block folder that a thread is opening.
struct Opening {
    files: Arc<AtomicU64>,
    opened: Receiver<Opened>,
}

impl Opening {
    fn begin(path: PathBuf, main: Option<Identity>, mounts: Mounts) -> io::Result<Self> {
        let files = Arc::new(AtomicU64::new(0));
        let (sender, opened) = sync_channel(1);
        let counter = Arc::clone(&files);
        thread::Builder::new().spawn(move || {
            let progress = || _ = counter.fetch_add(1, Ordering::Relaxed);
            let open = || Ok((member(&path, &mounts, progress)?, Mounts::of(&path)));
            let folder = (identity(&path) != main).then(open).transpose();
            let identity = identity(&path);
            // The start may have gone on without the folder.
            let _ = sender.send(Opened { identity, folder });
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
                    return Opened {
                        identity: None,
                        folder: Err(io::Error::other("the disk does not respond").into()),
                    };
                }
            }
        }
    }
}

/// Opens the main folder, and the block folders in parallel.
pub(super) fn stores(
    path: &Path,
    block_paths: &[PathBuf],
    plan: TierPlan,
) -> Result<Stores, OpenError> {
    let main = member(path, &Mounts::default(), || ())?;
    let main_identity = identity(path);
    let saved_mounts = Mounts::read(&main);
    let begin = |path: &PathBuf| Opening::begin(path.clone(), main_identity, saved_mounts.clone());
    let openings: Vec<Opening> = block_paths.iter().map(begin).collect::<io::Result<_>>()?;
    let mut others = Vec::new();
    let mut seen = Vec::new();
    let mut mounts = Mounts::default();
    let mut is_main_used = block_paths.is_empty();
    for (path, opening) in block_paths.iter().zip(openings) {
        let Opened { identity, folder } = opening.wait();
        if let Some((_, first)) = seen.iter().find(|(seen, _)| Some(*seen) == identity) {
            let first = PathBuf::clone(first);
            let second = path.clone();
            return Err(OpenError::SameFolder { first, second });
        }
        seen.extend(identity.map(|identity| (identity, path.clone())));
        match folder {
            Ok(Some((member, mount))) => {
                others.push(member);
                mounts.merge(mount);
            }
            Ok(None) => is_main_used = true,
            Err(OpenError::Newer { file, found }) => {
                let file = path.join(file).display().to_string();
                return Err(OpenError::Newer { file, found });
            }
            Err(error) => {
                others.push(absent_member(path.clone(), saved_mounts.clone(), &error));
                mounts.merge(saved_mounts.above(path));
            }
        }
    }
    if mounts != saved_mounts {
        mounts.save(&main);
    }
    Ok(Stores::with_plan(main, is_main_used, others, plan))
}
