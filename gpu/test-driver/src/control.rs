//! External test controls: environment variables, and files that inject faults.

use std::env;
use std::num::NonZeroU64;
use std::path::PathBuf;

use crate::{Result, Status};

pub(crate) struct Control {
    pub(crate) devices: u8,
    pub(crate) device_bytes: u64,
    pub(crate) folder: Option<PathBuf>,
}

impl Control {
    pub(crate) fn read() -> Result<Self> {
        let devices = match env::var("ULTRAKV_TEST_GPUS").as_deref() {
            Err(_) => 2,
            Ok("0") => return Err(Status::NO_DEVICE),
            Ok("stub") => return Err(Status::STUB_LIBRARY),
            Ok(count) => count.parse().map_err(|_| Status::UNKNOWN)?,
        };
        let bytes = env::var("ULTRAKV_TEST_GPU_BYTES").map_or(Ok(1 << 30), |bytes| bytes.parse());
        Ok(Self {
            devices,
            device_bytes: bytes.map_err(|_| Status::INVALID_VALUE)?,
            folder: env::var_os("ULTRAKV_TEST_GPU_CONTROL").map(PathBuf::from),
        })
    }

    pub(crate) fn injects(&self, fault: &str, device: u8) -> bool {
        let file = |folder: &PathBuf| folder.join(format!("{fault}-{device}"));
        self.folder
            .as_ref()
            .map(file)
            .is_some_and(|file| file.exists())
    }

    /// The number in a control file.
    pub(crate) fn number(&self, file: &str) -> Option<NonZeroU64> {
        let text = std::fs::read_to_string(self.folder.as_ref()?.join(file)).ok()?;
        text.trim().parse().ok()
    }

    /// Injects a kernel bug for tests: in `ptx`, replaces the first line of the control file `edit-ptx` with the rest of that file.
    pub(crate) fn edit(&self, ptx: &str) -> String {
        let read = |folder: &PathBuf| std::fs::read_to_string(folder.join("edit-ptx")).ok();
        let edit = self.folder.as_ref().and_then(read).unwrap_or_default();
        edit.split_once('\n')
            .map_or_else(|| ptx.to_owned(), |(old, new)| ptx.replace(old, new))
    }
}
