//! Power-loss test of the Raft log and vote store: checks what a real file system has on its device right after a flush.
//!
//! Killing a process leaves its writes in the page cache, so the test mounts a copy of the device instead.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use ultrakv_cluster::raft::log::{Disk as _, SledDisk};

const DEVICE_BYTES: u64 = 96 << 20;
const ITEMS: u8 = 50;

/// A mounted file system image, unmounted on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn of(image: &Path) -> Option<Self> {
        let folder = image.with_extension("mounted");
        fs::create_dir(&folder).ok()?;
        // These options prevent background writes during the test.
        let options = ["-o", "loop,commit=600,noinit_itable"];
        succeeds(Command::new("mount").args(options).arg(image).arg(&folder)).then(|| Self(folder))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Threads of sled may have its file open a moment longer.
        succeeds(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|ended| ended.status.success())
}

#[test]
fn flushed_data_survives_a_power_cut() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [device, after_cut] = ["device", "after-cut"].map(|name| folder.path().join(name));
    File::create(&device)?.set_len(DEVICE_BYTES)?;
    let is_made = succeeds(Command::new("mkfs.ext4").arg("-q").arg(&device));
    let Some(before) = is_made.then(|| Mounted::of(&device)).flatten() else {
        ultrakv_tests::skip("no ext4 can be made and mounted on a loop device");
        return Ok(());
    };
    let disk = SledDisk::open(&before.0.join("data/log"))?;
    let items: Vec<_> = (0..ITEMS)
        .map(|number| (vec![number], vec![number; 9_000]))
        .collect();
    for item in &items {
        disk.write(vec![item.clone()], Vec::new())?;
        disk.flush()?;
    }
    fs::copy(&device, &after_cut)?;

    let after = Mounted::of(&after_cut).context("the copy cannot be mounted")?;
    let found = SledDisk::open(&after.0.join("data/log"))?.range(&[0], &[ITEMS], items.len())?;
    assert!(found == items, "{} of {ITEMS} are left", found.len());
    Ok(())
}
