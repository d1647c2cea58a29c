//! Out of memory, stalls and lost devices.

use std::fs;
use std::time::Duration;

use tokio::task::JoinSet;
use ultrakv_gpu::{CHUNK_BYTES, GpuError, PAGE_BYTES};

use super::{
    Driver, MIB, abandon, assert_holds, control, filled, inject, noise, open, run, try_open,
};

#[test]
fn out_of_memory_shrinks_the_budget_to_what_is_held() {
    run(Driver::Test, async || {
        let (gpu, bytes) = (open(4 * CHUNK_BYTES).await, noise(1, MIB));
        let ranges = filled(&gpu, &bytes).await;
        inject("oom-0");
        assert_eq!(
            gpu.allocate(CHUNK_BYTES).await.unwrap_err(),
            GpuError::OutOfMemory
        );
        assert_eq!((gpu.budget(), gpu.used()), (CHUNK_BYTES, MIB));
        assert_eq!(gpu.allocate(CHUNK_BYTES).await.unwrap_err(), GpuError::Full);
        gpu.allocate(CHUNK_BYTES - MIB).await.unwrap();
        assert_holds(&gpu, &ranges, &bytes).await;
    });
}

#[test]
fn abandoned_work_keeps_its_memory_until_it_ends() {
    run(Driver::Test, async || {
        let gpu = open(2 * PAGE_BYTES).await;
        let buffer = gpu.allocate(PAGE_BYTES).await.unwrap();
        inject("stall-0");
        abandon(gpu.upload(vec![noise(1, PAGE_BYTES)], buffer.place())).await;
        drop(buffer);
        assert_eq!(gpu.used(), PAGE_BYTES);
        fs::remove_file(control("stall-0")).unwrap();
        // Uploads share a stream, so the abandoned one ends first.
        filled(&gpu, &noise(2, 1)).await;
        assert_eq!(gpu.used(), 0);
    });
}

#[test]
fn a_loss_fails_all_waiting_and_later_calls_but_no_other_gpu() {
    run(Driver::Test, async || {
        let (gpu, other) = (open(MIB).await, try_open(1, MIB).await.unwrap());
        let (bytes, mut tasks) = (noise(1, 1000), JoinSet::new());
        let ranges = filled(&gpu, &bytes).await;
        inject("stall-0");
        for _ in 0..300 {
            let (gpu, ranges) = (gpu.clone(), ranges.clone());
            tasks.spawn(async move { gpu.download(ranges).await });
        }
        tokio::task::yield_now().await;
        inject("lost-0");
        let loss = gpu.lost().await;
        assert!(loss.to_string().contains("LAUNCH_FAILED"), "{loss}");
        assert_eq!(tasks.join_all().await, vec![Err(loss.clone()); 300]);
        assert_eq!(gpu.allocate(1).await.unwrap_err(), loss);
        assert_eq!(gpu.import([0; 64]).await.unwrap_err(), loss);
        assert_holds(&other, &filled(&other, &bytes).await, &bytes).await;
    });
}

#[test]
fn the_loss_of_an_idle_gpu_is_noticed() {
    run(Driver::Test, async || {
        let gpu = open(0).await;
        assert_eq!(gpu.loss(), None);
        inject("lost-0");
        assert_eq!(gpu.lost().await.code(), "gpu_lost");
    });
}

#[test]
fn a_stalled_gpu_is_lost_and_settles_when_it_resumes() {
    run(Driver::Test, async || {
        let gpu = open(MIB).await;
        let ranges = filled(&gpu, &noise(1, 9)).await;
        inject("stall-0");
        gpu.set_stall_limit(Duration::from_millis(30));
        let loss = GpuError::Lost("no progress for 30ms".into());
        assert_eq!(gpu.download(ranges).await, Err(loss.clone()));
        assert_eq!(gpu.loss(), Some(loss));
        fs::remove_file(control("stall-0")).unwrap();
        gpu.settled().await;
    });
}
