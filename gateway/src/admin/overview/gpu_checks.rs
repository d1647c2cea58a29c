//! The checks that a node runs on its GPUs and its pinned memory.

use ultrakv_actors::GpuReport;
use ultrakv_config::HardwareSettings;

use crate::overview::Finding;

/// With less pinned memory, its page tables do not matter.
const PINNED_BYTES_MIN: u64 = 32 << 30;

pub(super) fn findings(gpus: &GpuReport, hardware: &HardwareSettings) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |code: &str, detail: String, advice: &str| {
        found.push(Finding::problem("gpu", code, detail, advice));
    };
    for problem in gpus.problems.iter().filter(|problem| problem.is_warning) {
        add(problem.code, problem.detail.clone(), problem.hint);
    }
    for device in &gpus.devices {
        let ordinal = device.ordinal;
        if device.open
            && let Some(error) = device.error.as_ref()
        {
            let advice = "check `nvidia-smi` and the kernel log, then restart the node; it serves without this GPU until then";
            add(
                "gpu_lost",
                format!("GPU {ordinal} is lost: {error}"),
                advice,
            );
        }
        if device.out_of_memory > 0 {
            let detail = format!(
                "allocations that GPU {ordinal} refused: {}",
                device.out_of_memory
            );
            let advice =
                "lower cache.gpu_bytes_max, or the memory that other processes take on this GPU";
            add("gpu_out_of_memory", detail, advice);
        }
        if device.damaged > 0 {
            let detail = format!(
                "blocks from GPU {ordinal} that failed their checksum: {}",
                device.damaged
            );
            let advice =
                "check the GPU with `nvidia-smi -q -d ECC`, or select another with cache.device";
            add("gpu_blocks_damaged", detail, advice);
        }
    }
    for fallback in &gpus.fallbacks {
        found.push(Finding::notice(
            "gpu",
            fallback.code,
            fallback.detail.clone(),
            fallback.hint,
        ));
    }
    if gpus.pinned_bytes >= PINNED_BYTES_MIN
        && let Ok(memory) = std::fs::read_to_string("/proc/meminfo")
    {
        found.extend(small_pages(gpus.pinned_bytes, &memory));
    }
    if gpus.devices.iter().any(|device| device.open) {
        found.push(verification(hardware));
    }
    found
}

/// Says how the blocks that GPUs load are verified, and why.
fn verification(hardware: &HardwareSettings) -> Finding {
    let source = hardware
        .ecc
        .map_or("the kernel shows", |_| "cache.ecc states");
    if hardware.has_ecc() {
        let detail = format!("{source} ECC memory, so a load into a GPU checks a sample");
        let advice = "to hash each block in full, set cache.ecc=false";
        return Finding::notice("gpu", "gpu_loads_sampled", detail, advice);
    }
    let detail = format!("{source} no ECC memory, so a load into a GPU is hashed in full");
    let advice = "if a virtual machine hides ECC memory, set cache.ecc=true to save CPU time";
    Finding::notice("gpu", "gpu_loads_hashed", detail, advice)
}

/// Compares the pinned bytes with the huge pages of the whole machine, since the kernel would take seconds to count those of the process.
fn small_pages(pinned_bytes: u64, meminfo: &str) -> Option<Finding> {
    let kib_of = |line: &str| {
        let (name, value) = line.split_once(':')?;
        let kib = value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?;
        matches!(name, "AnonHugePages" | "ShmemHugePages" | "Hugetlb").then_some(kib)
    };
    let huge_bytes = meminfo.lines().filter_map(kib_of).sum::<u64>() << 10;
    if huge_bytes >= pinned_bytes / 2 {
        return None;
    }
    let detail = format!(
        "{} GiB are pinned, but this machine has {} GiB of huge pages; small pages are slow to pin, and may take GPU memory",
        pinned_bytes >> 30,
        huge_bytes >> 30
    );
    let advice = "enable transparent huge pages; put cache.memory_path on hugetlbfs, or on a tmpfs with huge=always";
    Some(Finding::notice("gpu", "gpu_small_pages", detail, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_memory_that_is_mostly_in_small_pages_is_reported() {
        let meminfo = "MemTotal: 999999999 kB\nAnonHugePages:  8388608 kB\nShmemHugePages: 0 kB\nHugePages_Total: 9\nHugetlb: 25165824 kB\n";
        assert!(small_pages(64 << 30, meminfo).is_none());
        let finding = small_pages(66 << 30, meminfo).unwrap();
        assert!(
            finding
                .detail
                .starts_with("66 GiB are pinned, but this machine has 32 GiB")
        );
    }
}
