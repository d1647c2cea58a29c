//! Finds and opens the GPUs that the settings select.

use futures::future::join_all;
use serde::Serialize;
use ultrakv_config::{CacheSettings, Devices};
use ultrakv_gpu::{Gpu, GpuInfo, Unavailable};

/// Why a node does not use a GPU, or any.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct GpuProblem {
    /// A stable name for machines.
    pub code: &'static str,
    /// What happened.
    pub detail: String,
    /// What the operator can do about it.
    pub hint: &'static str,
    /// Whether it deserves a warning: CUDA was asked for, or it is there and failed.
    #[serde(skip)]
    pub is_warning: bool,
}

/// The GPUs that a node starts with.
#[derive(Debug, Default)]
pub struct Gpus {
    pub(super) opened: Vec<Gpu>,
    pub(super) problems: Vec<GpuProblem>,
}

impl Gpus {
    /// Opens and tests the selected GPUs. What fails becomes a problem, and the node runs without it.
    pub async fn open(settings: &CacheSettings) -> Self {
        let device = settings.device.to_ascii_lowercase();
        let is_asked = settings.use_cuda == Some(true) || device != "auto";
        let is_off = !settings.enabled || settings.use_cuda == Some(false) || device == "cpu";
        if is_off || !is_asked && settings.devices != Devices::Auto {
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
            Err(why) => return Self::none(problem(&why, why.to_string(), is_asked)),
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
        let (budget, pin_memory) = (settings.gpu_bytes_max, settings.pin_memory);
        let mut opening = Vec::new();
        for info in &selected {
            opening.push(Gpu::open(info.clone(), budget, pin_memory));
        }
        let outcomes = join_all(opening).await;
        let mut gpus = Self::default();
        for (info, outcome) in selected.iter().zip(outcomes) {
            match outcome {
                Ok(gpu) => {
                    tracing::info!(gpu = %info.uuid, name = %info.name, budget, "using a GPU");
                    gpus.opened.push(gpu);
                }
                Err(why) => {
                    let detail = format!("{}: {why}", info.uuid);
                    gpus.problems.push(problem(&why, detail, true));
                }
            }
        }
        gpus
    }

    fn none(problem: GpuProblem) -> Self {
        Self {
            opened: Vec::new(),
            problems: vec![problem],
        }
    }

    /// How many were opened.
    #[must_use]
    pub fn count(&self) -> usize {
        self.opened.len()
    }

    /// Why others were not.
    #[must_use]
    pub fn problems(&self) -> &[GpuProblem] {
        &self.problems
    }
}

fn problem(why: &Unavailable, detail: String, is_asked: bool) -> GpuProblem {
    let is_absent = matches!(
        why,
        Unavailable::NoDriver | Unavailable::Stub | Unavailable::NoDevice
    );
    GpuProblem {
        code: why.code(),
        detail,
        hint: why.hint(),
        is_warning: is_asked || !is_absent,
    }
}

/// Whether `device`, in lower case, names this GPU.
fn selects(device: &str, info: &GpuInfo) -> bool {
    matches!(device, "auto" | "cuda")
        || device == format!("cuda:{}", info.ordinal)
        || device.eq_ignore_ascii_case(&info.uuid.to_string())
}
