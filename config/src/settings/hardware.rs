//! The settings of a GPU server's hardware: RDMA between nodes, NUMA placement, and loads into GPUs.

use super::Settings;

/// The use of RDMA devices, NUMA nodes and GPUs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
    /// Whether blocks that a GPU loads from this node's memory are verified after the load, and not during it.
    pub verify_in_background: bool,
    /// Whether such blocks are hashed in full during the load. Otherwise a sample of each is checked.
    pub verify_in_full: bool,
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
            verify_in_background: false,
            verify_in_full: false,
        }
    }
}

impl Settings {
    /// The use of RDMA devices, NUMA nodes and GPUs.
    #[must_use]
    pub const fn hardware(&self) -> &HardwareSettings {
        &self.extension().hardware
    }
}
