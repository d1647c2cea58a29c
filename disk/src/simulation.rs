//! Storage in memory that can lose power, fill up, fail and flip bits.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc;

use parking_lot::Mutex;
use ultrakv_base::{to_u64, to_usize};

use crate::storage::{Storage, has_payloads};

/// The size of a simulated device. A lower capacity stands for the files of other programs.
const DEVICE_BYTES: u64 = 1 << 40;

/// A simulated folder.
#[derive(Debug, Default)]
pub struct Simulated {
    disk: Mutex<Disk>,
    pause: Pause,
    payload_pause: Pause,
}

#[derive(Debug, Default)]
struct Pause(Mutex<Option<mpsc::Receiver<()>>>);

impl Pause {
    fn begin(&self) -> mpsc::Sender<()> {
        let (guard, resumed) = mpsc::channel();
        *self.0.lock() = Some(resumed);
        guard
    }

    fn wait(&self) {
        let mut pause = self.0.lock();
        if let Some(resumed) = pause.take() {
            let _dropped = resumed.recv();
        }
    }
}

#[derive(Debug, Default)]
struct Disk {
    files: BTreeMap<String, Contents>,
    capacity_bytes: Option<u64>,
    is_read_only: bool,
    /// Injected faults: the number of calls that still succeed, and the number that then fail.
    faults: (u32, u32),
}

#[derive(Debug, Default)]
struct Contents {
    current: Vec<u8>,
    synced: Vec<u8>,
}

impl Disk {
    fn call(&mut self) -> io::Result<()> {
        match &mut self.faults {
            (_, 0) => return Ok(()),
            (0, failing) => *failing -= 1,
            (succeeding, _) => {
                *succeeding -= 1;
                return Ok(());
            }
        }
        Err(rustix::io::Errno::IO.into())
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.is_read_only {
            Err(rustix::io::Errno::ROFS.into())
        } else {
            Ok(())
        }
    }

    fn file(&mut self, name: &str) -> io::Result<&mut Contents> {
        self.call()?;
        self.files
            .get_mut(name)
            .ok_or(io::ErrorKind::NotFound.into())
    }

    fn free_bytes(&self) -> u64 {
        let used = self.files.values().map(|file| to_u64(file.current.len()));
        self.capacity_bytes
            .unwrap_or(DEVICE_BYTES)
            .saturating_sub(used.sum())
    }
}

impl Simulated {
    /// Lets `after` calls succeed, and the next `count` fail. A failing write stores half of its bytes.
    pub fn fail(&self, after: u32, count: u32) {
        self.disk.lock().faults = (after, count);
    }

    /// Sets the size of the disk.
    #[cfg(test)]
    pub(crate) fn set_capacity(&self, bytes: Option<u64>) {
        self.disk.lock().capacity_bytes = bytes;
    }

    /// Sets whether writes and removals are refused.
    #[cfg(test)]
    pub(crate) fn set_read_only(&self, is_read_only: bool) {
        self.disk.lock().is_read_only = is_read_only;
    }

    /// Blocks all reads and writes until the result is dropped.
    pub fn pause(&self) -> mpsc::Sender<()> {
        self.pause.begin()
    }

    /// As [`Self::pause`], for the reads of payloads alone.
    pub fn pause_payload_reads(&self) -> mpsc::Sender<()> {
        self.payload_pause.begin()
    }

    /// Cuts the power: each 512-byte sector that was not synced survives only if `survives` says so.
    pub fn cut_power(&self, mut survives: impl FnMut() -> bool) {
        let mut disk = self.disk.lock();
        for file in disk.files.values_mut() {
            let length = if survives() {
                file.current.len()
            } else {
                file.synced.len()
            };
            file.synced.resize(length, 0);
            for (old, new) in file.synced.chunks_mut(512).zip(file.current.chunks(512)) {
                if survives() {
                    old.iter_mut().zip(new).for_each(|(old, new)| *old = *new);
                }
            }
            file.current.clone_from(&file.synced);
        }
    }

    /// Changes a file's bytes directly.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(file) = self.disk.lock().files.get_mut(name) {
            change(&mut file.current);
            file.synced.clone_from(&file.current);
        }
    }
}

impl Storage for Simulated {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let disk = self.disk.lock();
        let files = disk.files.iter();
        Ok(files
            .map(|(name, file)| (name.clone(), to_u64(file.current.len())))
            .collect())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.lock().free_bytes())
    }

    fn total_bytes(&self) -> io::Result<u64> {
        Ok(DEVICE_BYTES)
    }

    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if has_payloads(name) {
            self.payload_pause.wait();
        }
        self.pause.wait();
        let mut disk = self.disk.lock();
        let start = to_usize(offset);
        let rest = disk.file(name)?.current.get(start..);
        io::Read::read_exact(&mut rest.unwrap_or_default(), buffer)
    }

    fn write(&self, name: &str, offset: u64, pieces: &[&[u8]]) -> io::Result<()> {
        self.pause.wait();
        let mut disk = self.disk.lock();
        let mut bytes = pieces.concat();
        disk.check_writable()?;
        let length = disk
            .files
            .get(name)
            .map_or(0, |file| to_u64(file.current.len()));
        if (offset + to_u64(bytes.len())).saturating_sub(length) > disk.free_bytes() {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        let outcome = disk.call().inspect_err(|_| bytes.truncate(bytes.len() / 2));
        let file = disk.files.entry(name.to_owned()).or_default();
        let mut cursor = io::Cursor::new(&mut file.current);
        cursor.set_position(offset);
        io::Write::write_all(&mut cursor, &bytes).and(outcome)
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let file = disk.file(name)?;
        file.synced.clone_from(&file.current);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.check_writable()?;
        disk.call()?;
        disk.files.remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let file = std::mem::take(disk.file(from)?);
        disk.files.remove(from);
        disk.files.insert(to.to_owned(), file);
        Ok(())
    }
}
