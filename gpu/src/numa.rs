//! Keeps threads on the cores that are nearest to some devices. The kernel takes a page from the NUMA node of the thread that first
//! touches it, so the memory follows.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The cores on the NUMA nodes of some devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NearCores(BTreeSet<usize>);

impl NearCores {
    /// The cores that are nearest to these GPUs, by UUID, or without any to these RDMA devices, by name. `None` if there is no device,
    /// or one whose cores are unknown. `root` has `proc` and `sys`.
    #[must_use]
    pub fn of(root: &Path, gpus: &[String], rdma_devices: &[String]) -> Option<Self> {
        let rdma = |name| Some(root.join(format!("sys/class/infiniband/{name}/device")));
        let folders: Option<Vec<_>> = match gpus {
            [] => rdma_devices.iter().map(rdma).collect(),
            gpus => gpus.iter().map(|uuid| gpu_folder(root, uuid)).collect(),
        };
        let mut cores = BTreeSet::new();
        for folder in folders? {
            let list = fs::read_to_string(folder.join("local_cpulist")).ok()?;
            for range in list.trim().split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let last = last.parse().ok().filter(|it| *it < CpuSet::MAX_CPU)?;
                cores.extend(first.parse::<usize>().ok()?..=last);
            }
        }
        (!cores.is_empty()).then_some(Self(cores))
    }

    /// Moves the calling thread, and those that it starts later, to these cores. Returns whether that changed anything.
    pub fn bind_thread(&self) -> bool {
        self.bind(None)
    }

    /// As [`Self::bind_thread`], for every thread of the process.
    pub fn bind_process(&self) -> bool {
        let mut has_changed = false;
        // A second pass finds the threads that were started during the first.
        for _ in 0..2 {
            for task in fs::read_dir("/proc/self/task")
                .into_iter()
                .flatten()
                .flatten()
            {
                let id = task.file_name().to_str().and_then(|id| id.parse().ok());
                has_changed |= id
                    .and_then(Pid::from_raw)
                    .is_some_and(|id| self.bind(Some(id)));
            }
        }
        has_changed
    }

    /// Narrows a thread's cores. It keeps them if it may use none of these.
    fn bind(&self, thread: Option<Pid>) -> bool {
        let Ok(allowed) = sched_getaffinity(thread) else {
            return false;
        };
        let mut near = CpuSet::new();
        let cores = self.0.iter().filter(|core| allowed.is_set(**core));
        cores.for_each(|core| near.set(*core));
        (1..allowed.count()).contains(&near.count()) && sched_setaffinity(thread, &near).is_ok()
    }
}

/// The NUMA node of a GPU, by UUID, if the machine names one. `root` has `proc` and `sys`.
#[must_use]
pub fn numa_node(root: &Path, gpu: &str) -> Option<u16> {
    let node = fs::read_to_string(gpu_folder(root, gpu)?.join("numa_node"));
    node.ok()?.trim().parse().ok()
}

/// The driver has a folder for each GPU, named after its PCI address.
fn gpu_folder(root: &Path, uuid: &str) -> Option<PathBuf> {
    let gpus = fs::read_dir(root.join("proc/driver/nvidia/gpus")).ok()?;
    let gpu = gpus.flatten().find(|gpu| {
        let information = fs::read_to_string(gpu.path().join("information"));
        information.is_ok_and(|it| it.split_whitespace().any(|word| word == uuid))
    })?;
    Some(root.join("sys/bus/pci/devices").join(gpu.file_name()))
}
