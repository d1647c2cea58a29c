//! The settings of a GPU server's hardware: RDMA between nodes, NUMA placement, and loads into GPUs.

use std::fs;
use std::path::{Path, PathBuf};

/// Where the kernel's EDAC drivers list the memory controllers, each with a folder for each module or rank.
const CONTROLLERS: &str = "/sys/devices/system/edac/mc";

/// The use of RDMA devices, NUMA nodes and GPUs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HardwareSettings {
    /// Whether block bytes are read from other nodes by RDMA.
    pub rdma: bool,
    /// The names of the RDMA devices to use; all with an active port if empty.
    pub rdma_devices: Vec<String>,
    /// The index of the source address in each port's GID table, if it is not chosen by the node.
    pub rdma_gid_index: Option<u8>,
    /// The traffic class of RoCE packets.
    pub rdma_traffic_class: u8,
    /// The limit on the bytes that the node reads by RDMA each second, if any.
    pub rdma_bytes_per_second: Option<u64>,
    /// Whether the node runs on the cores that are nearest to its devices.
    pub numa: bool,
    /// Whether the node has the memory of its container or machine to itself.
    pub dedicated: bool,
    /// Whether the memory corrects errors, if the operator says so.
    pub ecc: Option<bool>,
}

impl Default for HardwareSettings {
    fn default() -> Self {
        Self {
            rdma: false,
            rdma_devices: Vec::new(),
            rdma_gid_index: None,
            rdma_traffic_class: 0,
            rdma_bytes_per_second: None,
            numa: true,
            dedicated: false,
            ecc: None,
        }
    }
}

impl HardwareSettings {
    /// Whether the memory corrects a flipped bit, as the operator or else the kernel says.
    #[must_use]
    pub fn has_ecc(&self) -> bool {
        self.ecc
            .unwrap_or_else(|| shows_ecc(Path::new(CONTROLLERS)))
    }
}

/// The modes that correct errors are `SECDED`, `S4ECD4ED` and the like. `PARITY` and `EC` only detect them.
fn shows_ecc(controllers: &Path) -> bool {
    let modules = children(controllers).flat_map(|it| children(&it));
    let modes = modules.filter_map(|it| fs::read_to_string(it.join("dimm_edac_mode")).ok());
    let mut modes = modes.peekable();
    modes.peek().is_some() && modes.all(|mode| mode.starts_with('S'))
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_module_must_correct_errors() {
        for (modes, expected) in [
            (&[][..], false),
            (&["SECDED", "S4ECD4ED"], true),
            (&["SECDED", "None"], false),
            (&["Unknown"], false),
        ] {
            let controllers = tempfile::tempdir().unwrap();
            for (number, mode) in modes.iter().enumerate() {
                let module = controllers.path().join(format!("mc{number}/dimm0"));
                fs::create_dir_all(&module).unwrap();
                fs::write(module.join("dimm_edac_mode"), format!("{mode}\n")).unwrap();
            }
            assert_eq!(shows_ecc(controllers.path()), expected, "{modes:?}");
        }
    }
}
