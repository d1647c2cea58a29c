//! Moves a node to the NUMA nodes of its devices, before it has touched the memory of its cache.

use std::path::Path;

use ultrakv_gpu::NearCores;

use crate::boot::Running;

pub(crate) fn bind(running: &Running) {
    let gpus = running.cluster.cache().gpu_report().devices;
    let gpus: Vec<_> = gpus.into_iter().map(|gpu| gpu.uuid).collect();
    let rdma = running.cluster.admin().rdma().unwrap_or_default().devices;
    let rdma: Vec<_> = rdma.into_iter().map(|device| device.name).collect();
    if let Some(cores) = NearCores::of(Path::new("/"), &gpus, &rdma)
        && cores.bind_process()
    {
        tracing::info!(
            ?cores,
            "running on the cores that are nearest to the node's devices"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::thread::sched_getaffinity;

    use super::*;

    /// Binds a new thread to the cores of some devices of a machine with two sockets, and returns its cores.
    fn bound(sockets: [&str; 2], gpus: &[&str], rdma: &[&str]) -> Vec<usize> {
        let root = tempfile::tempdir().unwrap();
        let write = |path: String, text: String| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (index, cores) in sockets.iter().enumerate() {
            let address = format!("0000:{index}b:00.0");
            let information = format!("Model: \t\t H100\nGPU UUID: \t GPU-{index}\n");
            write(
                format!("proc/driver/nvidia/gpus/{address}/information"),
                information,
            );
            write(
                format!("sys/bus/pci/devices/{address}/local_cpulist"),
                format!("{cores}\n"),
            );
            write(
                format!("sys/class/infiniband/mlx5_{index}/device/local_cpulist"),
                format!("{cores}\n"),
            );
        }
        let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        let cores = NearCores::of(root.path(), &owned(gpus), &owned(rdma));
        let thread = std::thread::spawn(move || {
            cores.as_ref().map(NearCores::bind_thread);
            let allowed = sched_getaffinity(None).unwrap();
            (0..1_024).filter(|core| allowed.is_set(*core)).collect()
        });
        thread.join().unwrap()
    }

    #[test]
    fn threads_follow_the_gpus_or_else_the_network_cards() {
        let all = bound(["0", "0"], &[], &[]);
        let (first, rest) = (all[0].to_string(), format!("{}-1000,1001", all[0] + 1));
        let sockets = [first.as_str(), rest.as_str()];
        assert_eq!(bound(sockets, &["GPU-0"], &["mlx5_1"]), all[..1]);
        assert_eq!(bound(sockets, &[], &["mlx5_0"]), all[..1]);
        let second = if all.len() > 1 { &all[1..] } else { &all };
        assert_eq!(bound(sockets, &["GPU-1"], &[]), second);
        assert_eq!(bound(sockets, &["GPU-0", "GPU-1"], &[]), all);
        assert_eq!(bound(sockets, &["GPU-0", "GPU-unknown"], &[]), all);
        assert_eq!(bound(["1023", "x"], &["GPU-0"], &[]), all);
    }
}
