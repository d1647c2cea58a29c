//! Finds the GPUs that the settings select, and opens those that the settings or an engine name: a context takes memory from the engine.

use std::path::Path;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::OnceCell;
use ultrakv_base::errors;
use ultrakv_config::CacheSettings;
use ultrakv_gpu::Pinning;
use ultrakv_gpu::{Gpu, GpuInfo, Unavailable};

/// What a context and the node's scratch buffers are taken to need. It has not been measured.
const CONTEXT_BYTES: u64 = 640 << 20;
/// Pinned bytes for each byte of GPU memory that their page tables may take: 8 bytes for a page of 4 KiB.
const PINNED_PER_GPU_BYTE: u64 = 512;

/// Why a node does not use one GPU, or any GPU.
#[derive(Clone, Debug, Serialize)]
pub struct GpuProblem {
    /// The problem's stable, machine-readable code.
    pub code: &'static str,
    /// A description of the problem.
    pub detail: String,
    /// Suggested fix for the operator.
    pub hint: &'static str,
    /// Whether to log the problem as a warning: CUDA was requested, or is present but failed.
    #[serde(skip)]
    pub is_warning: bool,
}

/// A GPU that the node may use.
#[derive(Debug)]
pub(crate) struct SelectedGpu {
    pub(crate) info: GpuInfo,
    pub(super) budget: u64,
    pub(super) numa_node: Option<u16>,
    pin_memory: bool,
    pub(crate) is_exclusive: bool,
    /// Whether the settings request this GPU explicitly. Otherwise the node opens it only for an engine that runs on it.
    is_requested: bool,
    opened: OnceCell<Gpu>,
    /// Why the last attempt to open the GPU failed.
    pub(super) problem: Mutex<Option<GpuProblem>>,
}

impl SelectedGpu {
    pub(crate) fn get(&self) -> Option<&Gpu> {
        self.opened.get()
    }

    /// Returns whether the GPU is open, or may be opened just to store blocks.
    pub(crate) fn takes_blocks(&self) -> bool {
        self.get().is_some()
            || self.is_requested && !self.is_exclusive && self.problem.lock().is_none()
    }

    /// The GPU memory that the node may still take, and that an engine should therefore leave free.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        let Some(gpu) = self.get() else {
            return CONTEXT_BYTES + self.budget;
        };
        let unpinned = if gpu.is_pinned() {
            Pinning::now().pending_bytes
        } else {
            0
        };
        gpu.budget().saturating_sub(gpu.held()) + unpinned / PINNED_PER_GPU_BYTE
    }

    /// Opens and self-tests the GPU, unless it is already open. After a failure, the next call tries again.
    pub(crate) async fn open(&self) -> Result<&Gpu, GpuProblem> {
        let gpu = self.info.uuid;
        let budget = self.budget;
        let open = async || {
            let opened = Gpu::open(self.info.clone(), budget, self.pin_memory).await;
            let opened = opened.map_err(|why| {
                let problem = problem(&why, format!("{gpu}: {why}"), true);
                let hint = "in exclusive-process mode only the engine has a context; start MPS, or set the connector's gpu_ipc to false";
                if self.is_exclusive { GpuProblem { hint, ..problem } } else { problem }
            });
            let before =
                std::mem::replace(&mut *self.problem.lock(), opened.as_ref().err().cloned());
            match &opened {
                Ok(_) => tracing::info!(%gpu, name = %self.info.name, budget, "using a GPU"),
                Err(GpuProblem {
                    code, detail, hint, ..
                }) if before.is_none() => {
                    tracing::warn!(code, detail, hint, "a GPU cannot be used");
                }
                Err(_) => {}
            }
            opened
        };
        self.opened.get_or_try_init(open).await
    }
}

/// The GPUs that a node starts with.
#[derive(Debug, Default)]
pub struct Gpus {
    pub(super) selected: Vec<SelectedGpu>,
    pub(super) problems: Vec<GpuProblem>,
}

impl Gpus {
    /// The NUMA nodes of the GPUs, in order, if there are several.
    pub(crate) fn numa_nodes(&self) -> Vec<u16> {
        let mut nodes = Vec::from_iter(self.selected.iter().filter_map(|gpu| gpu.numa_node));
        nodes.sort_unstable();
        nodes.dedup();
        if nodes.len() > 1 { nodes } else { Vec::new() }
    }

    /// Finds the selected GPUs, and creates no context. What fails becomes a problem, and the node runs without it.
    pub async fn open(settings: &CacheSettings) -> Self {
        let device = settings.device.to_ascii_lowercase();
        let is_requested = settings.requests_gpus();
        if !settings.may_use_gpus() {
            return Self::none(GpuProblem {
                code: "gpu_disabled",
                detail: "the settings select host memory only".to_owned(),
                hint: "check cache.enabled, cache.device, cache.use_cuda and cache.devices",
                is_warning: false,
            });
        }
        let found = tokio::task::spawn_blocking(ultrakv_gpu::discover).await;
        let found = found.unwrap_or_else(|error| Err(Unavailable::InitFailed(error.to_string())));
        let mut selected = match found {
            Ok(found) => found,
            Err(why) => return Self::none(problem(&why, why.to_string(), is_requested)),
        };
        selected.retain(|info| selects(&device, info));
        if selected.is_empty() {
            return Self::none(GpuProblem {
                code: "gpu_not_found",
                detail: format!("no GPU matches cache.device {:?}", settings.device),
                hint: "use auto, cpu, cuda, cuda:N, or a UUID from `nvidia-smi -L`",
                is_warning: true,
            });
        }
        let select = |info| SelectedGpu {
            is_exclusive: ultrakv_gpu::is_exclusive(&info),
            info,
            budget: settings.gpu_bytes_max,
            numa_node: None,
            pin_memory: settings.pin_memory,
            is_requested,
            opened: OnceCell::new(),
            problem: Mutex::default(),
        };
        Self {
            selected: selected.into_iter().map(select).collect(),
            problems: Vec::new(),
        }
    }

    /// Finds the GPUs' NUMA nodes, so that each one's blocks lie in the memory nearest to it. `root` has `proc` and `sys`.
    pub fn locate(&mut self, root: &Path) {
        for gpu in &mut self.selected {
            gpu.numa_node = ultrakv_gpu::numa_node(root, &gpu.info.uuid.to_string());
        }
    }

    fn none(problem: GpuProblem) -> Self {
        Self {
            selected: Vec::new(),
            problems: vec![problem],
        }
    }

    /// Returns the number of selected GPUs.
    #[must_use]
    pub fn count(&self) -> usize {
        self.selected.len()
    }

    /// Returns the reasons why GPUs were not selected.
    #[must_use]
    pub fn problems(&self) -> &[GpuProblem] {
        &self.problems
    }
}

fn problem(why: &Unavailable, detail: String, is_requested: bool) -> GpuProblem {
    let is_absent = matches!(
        why,
        Unavailable::NoDriver | Unavailable::Stub | Unavailable::NoDevice
    );
    GpuProblem {
        code: why.code(),
        detail,
        hint: errors::hint(why.code()),
        is_warning: is_requested || !is_absent,
    }
}

/// Whether `device`, in lower case, names this GPU.
fn selects(device: &str, info: &GpuInfo) -> bool {
    matches!(device, "auto" | "cuda")
        || device == format!("cuda:{}", info.ordinal)
        || device
            .replacen("mig-", "gpu-", 1)
            .eq_ignore_ascii_case(&info.uuid.to_string())
}
