//! The small key-value interface that the log store needs from a disk, and its sled implementation.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The segment size of sled. Items larger than a quarter of it would become files of their own, which leak.
const SEGMENT_BYTES: usize = 16 << 20;
/// The bytes of pages that sled keeps in memory; the Raft log is read from its end, so little is enough.
const CACHE_BYTES: u64 = 32 << 20;

/// A failed disk operation.
#[derive(Debug, thiserror::Error)]
#[error("{doing}: {source}")]
pub struct DiskError {
    /// The operation that failed.
    pub doing: &'static str,
    /// The underlying I/O error.
    pub source: io::Error,
}

impl DiskError {
    fn of(doing: &'static str) -> impl FnOnce(sled::Error) -> Self {
        move |error| Self {
            doing,
            source: io::Error::from(error),
        }
    }
}

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// An ordered map of bytes on a disk. Writes become durable with the next [`Disk::flush`], and become so in order.
pub trait Disk: Send + Sync + 'static {
    /// The value of a key.
    ///
    /// # Errors
    /// When the disk cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError>;

    /// Returns up to `items_max` items from one key (inclusive) to another (exclusive), in order.
    ///
    /// # Errors
    /// If the disk cannot be read.
    fn range(&self, from: &[u8], to: &[u8], items_max: usize) -> Result<Vec<Pair>, DiskError>;

    /// The last item from one key (inclusive) to another (exclusive).
    ///
    /// # Errors
    /// When the disk cannot be read.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, DiskError>;

    /// Puts items and removes keys, all or nothing. A write survives a crash only if all earlier writes do.
    ///
    /// # Errors
    /// When the disk cannot be written.
    fn write(&self, put: Vec<Pair>, remove: Vec<Vec<u8>>) -> Result<(), DiskError>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// If the flush fails; what is durable is then unknown.
    fn flush(&self) -> Result<(), DiskError>;
}

/// The Raft log's storage on disk, in the form of a sled database.
pub struct SledDisk {
    tree: sled::Db,
    /// The file that sled writes, which needs an extra sync. On Linux sled flushes with `sync_file_range`, which makes neither the
    /// file's length nor the device's cache durable: a power cut would lose everything since the file system's last own commit.
    file: File,
    path: PathBuf,
}

impl SledDisk {
    /// Opens the database of a folder, or makes it.
    ///
    /// # Errors
    /// When the folder cannot be used, or sled finds it damaged.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        remove_unfinished_snapshots(path).map_err(|source| DiskError {
            doing: "remove the store's unfinished snapshots",
            source,
        })?;
        let tree = sled::Config::new()
            .path(path)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            // Every write that matters is flushed by its writer.
            .flush_every_ms(None)
            .open()
            .map_err(DiskError::of("open the store"))?;
        let file = sync_folder(path).and_then(|()| File::open(path.join("db")));
        Ok(Self {
            tree,
            file: file.map_err(|source| DiskError {
                doing: "flush the store's folder",
                source,
            })?,
            path: path.to_owned(),
        })
    }

    /// How many items became files of their own; anything but zero is a leak.
    ///
    /// # Errors
    /// When the folder cannot be listed.
    pub(crate) fn blob_count(&self) -> Result<usize, DiskError> {
        match fs::read_dir(self.path.join("blobs")) {
            Ok(files) => Ok(files.count()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(source) => Err(DiskError {
                doing: "count the store's blobs",
                source,
            }),
        }
    }
}

impl Disk for SledDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let found = self.tree.get(key).map_err(DiskError::of("read an item"))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn range(&self, from: &[u8], to: &[u8], items_max: usize) -> Result<Vec<Pair>, DiskError> {
        let items = self.tree.range(from..to).take(items_max);
        items
            .map(|item| item.map(|(key, value)| (key.to_vec(), value.to_vec())))
            .collect::<Result<_, _>>()
            .map_err(DiskError::of("read items"))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, DiskError> {
        let item = self.tree.range(from..to).next_back().transpose();
        let item = item.map_err(DiskError::of("read the last item"))?;
        Ok(item.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    fn write(&self, put: Vec<Pair>, remove: Vec<Vec<u8>>) -> Result<(), DiskError> {
        // A batch costs sled two more synchronous disk writes.
        let alone = match (put.as_slice(), remove.as_slice()) {
            ([(key, value)], []) => Some(self.tree.insert(key, value.as_slice())),
            ([], [key]) => Some(self.tree.remove(key)),
            _ => None,
        };
        if let Some(written) = alone {
            return written.map(drop).map_err(DiskError::of("write an item"));
        }
        let mut batch = sled::Batch::default();
        for (key, value) in put {
            batch.insert(key, value);
        }
        for key in remove {
            batch.remove(key);
        }
        self.tree
            .apply_batch(batch)
            .map_err(DiskError::of("write items"))
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.tree.flush().map_err(DiskError::of("flush"))?;
        let synced = self.file.sync_data();
        synced.map_err(|source| DiskError {
            doing: "flush",
            source,
        })
    }
}

/// Syncs the contents of a folder, the folder itself and its ancestors.
fn sync_folder(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        File::open(entry?.path())?.sync_all()?;
    }
    File::open(path)?.sync_all()?;
    for above in std::path::absolute(path)?.ancestors().skip(1) {
        // An ancestor that cannot be opened or synced was not created by us.
        let _ = File::open(above).and_then(|folder| folder.sync_all());
    }
    Ok(())
}

/// Removes what a start on a full disk, or a crash during one, left of sled's snapshot. sled 0.34 would take such a file for its newest
/// snapshot, and never open the store again. It removes the previous snapshot only after a complete one.
fn remove_unfinished_snapshots(path: &Path) -> io::Result<()> {
    let Ok(database) = File::open(path.join("db")) else {
        return Ok(());
    };
    // Another process has the store open, which sled reports.
    if database.try_lock().is_err() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|it| it == "generating") {
            fs::remove_file(file)?;
        }
    }
    database.unlock()
}
