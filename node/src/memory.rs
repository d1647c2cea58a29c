//! Compares the cache budget with the memory of the machine and of the process's cgroups.
//!
//! Cache memory is committed as it fills, so a budget that is too large goes unnoticed until the kernel kills the node.

use std::fs;
use std::path::Path;

use ultrakv_actors::buffer_limit;
use ultrakv_config::memory::{budget_bytes_max, default_budget_bytes};
use ultrakv_config::{Loaded, Origin, Warning};

use crate::{format, heap};

const KEY: &str = "cache.bytes_max";
/// Weights below this size, as those of the built-in model, fit in what every budget leaves.
const SMALL_WEIGHTS_BYTES: u64 = 64 << 20;
/// With less than this beside the budget, the allocator may keep no freed memory.
const SCARCE_BYTES: u64 = 1 << 30;

/// A warning if the budget, the model's weights and the buffers exceed the memory limit. `root` is where `proc` and `sys` are.
pub(crate) fn warning(root: &Path, loaded: &Loaded, weight_bytes: u64) -> Option<Warning> {
    let (limit, source) = limit(root)?;
    let budget = loaded.settings.cache.bytes_max;
    let weights_in_reserve = weight_bytes < SMALL_WEIGHTS_BYTES;
    let needed = if weights_in_reserve {
        budget
    } else {
        budget.saturating_add(weight_bytes)
    };
    if needed <= budget_bytes_max(limit) {
        return None;
    }
    let [budget, weights, limit] = [budget, weight_bytes, limit].map(format::bytes);
    Some(Warning {
        code: "config.beyond_memory",
        key: KEY.to_owned(),
        origin: loaded.origins.get(KEY).cloned().unwrap_or(Origin::Default),
        message: format!(
            "a budget of {budget}, {weights} of model weights and the buffers do not fit in {source} of {limit}; \
             the kernel may kill the node as the cache fills"
        ),
        hint: Some(format!("lower {KEY}, or give the node more memory")),
    })
}

/// The bytes that this process can have.
pub(crate) fn limit_bytes() -> Option<u64> {
    limit(Path::new("/")).map(|(bytes, _)| bytes)
}

/// Fits the buffers and threads into the memory that the budget leaves.
pub(crate) fn limit_buffers(budget_bytes: u64) {
    let Some(limit_bytes) = limit_bytes() else {
        return;
    };
    // A budget that cannot fit is either never filled, or in huge pages, which the limit does not count.
    let charged_bytes = if budget_bytes <= budget_bytes_max(limit_bytes) {
        budget_bytes
    } else {
        default_budget_bytes(limit_bytes)
    };
    let spare_bytes = limit_bytes - charged_bytes;
    buffer_limit::set(spare_bytes, budget_bytes);
    if spare_bytes < SCARCE_BYTES {
        heap::purge_at_once();
    }
}

/// The bytes that this process can have, and what sets that limit.
fn limit(root: &Path) -> Option<(u64, &'static str)> {
    let machine = machine_bytes(root).map(|bytes| (bytes, "the machine's memory"));
    let cgroup = cgroup_bytes(root).map(|bytes| (bytes, "the cgroup's memory limit"));
    machine.into_iter().chain(cgroup).min()
}

fn machine_bytes(root: &Path) -> Option<u64> {
    let info = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = info
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The lowest limit of this process's cgroup and its ancestors, in version 1 or 2. In a container, only the root may be visible.
fn cgroup_bytes(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let lowest = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, files): (_, &[_]) = match controllers {
            // Above `memory.high`, the kernel stalls the node until it frees memory.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let limit = |group: &Path| {
            let folder = root.join(mount).join(group);
            let texts = files
                .iter()
                .filter_map(|file| fs::read_to_string(folder.join(file)).ok());
            texts
                .filter_map(|text| text.trim().parse::<u64>().ok())
                .min()
        };
        Path::new(group).ancestors().filter_map(limit).min()
    };
    groups.lines().filter_map(lowest).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_is_compared_with_budget_and_weights() {
        let root = tempfile::tempdir().expect("a folder");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("folders");
            fs::write(path, text).expect("written");
        };
        let loaded = ultrakv_config::load(&ultrakv_config::Sources::default()).expect("defaults");
        let message = |weights| warning(root.path(), &loaded, weights).map(|found| found.message);
        let warns_with =
            |weights, part| message(weights).is_some_and(|message| message.contains(part));
        assert_eq!(message(u64::MAX), None, "no limit is known");
        write("proc/meminfo", "MemTotal:        2097152 kB\n");
        write("proc/self/cgroup", "4:memory:/docker/abc\n0::/pod/node\n");
        write("sys/fs/cgroup/pod/node/memory.max", "max\n");
        assert_eq!(message(0), None);
        assert!(warns_with(3 << 29, "the machine's memory of 2.0 GiB"));
        write("sys/fs/cgroup/pod/memory.max", "536870912\n");
        assert!(warns_with(0, "the cgroup's memory limit of 512.0 MiB"));
        write("sys/fs/cgroup/pod/node/memory.high", "402653184\n");
        assert!(warns_with(0, "the cgroup's memory limit of 384.0 MiB"));
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "268435456\n");
        assert!(warns_with(0, "the cgroup's memory limit of 256.0 MiB"));
    }
}
