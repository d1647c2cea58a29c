//! The pool, and copies to, from and within the device.

use bytes::Bytes;
use tokio::task::JoinSet;
use ultrakv_gpu::{
    CHUNK_BYTES, DeviceRanges, GpuError, PAGE_BYTES, STEP_BYTES, TRANSFER_BYTES_MAX,
};

use super::{Driver, MIB, assert_holds, filled, noise, open, run, scattered, try_open};

#[test]
fn bytes_survive_every_path() {
    run(Driver::Either, async || {
        let gpu = open(2 * CHUNK_BYTES).await;
        // Empty, one byte, several cycles of the staging ring, large pieces, aligned and unaligned small ones, and more pieces than
        // one launch takes.
        let cases = [
            (0, 1),
            (1, 1),
            (2 * STEP_BYTES + 3, 64 * MIB),
            (3 * MIB, 100_001),
            (5000, 999),
            (100_000, 2048),
            (9000, 77),
            (8200 * 16, 16),
        ];
        for (len, piece) in cases {
            let (bytes, ranges) = (noise(len, len), scattered(&gpu, len, piece).await);
            let cut = bytes.len() / 3;
            let parts = vec![bytes.slice(..cut), Bytes::new(), bytes.slice(cut..)];
            gpu.upload(parts, ranges.clone()).await.unwrap();
            assert_holds(&gpu, &ranges, &bytes).await;
            let other = scattered(&gpu, len, piece * 3 + 16).await;
            gpu.copy(ranges, other.clone()).await.unwrap();
            assert_holds(&gpu, &other, &bytes).await;
        }
        assert_eq!(gpu.used(), 0);
    });
}

#[test]
fn large_and_small_pieces_mix_in_one_batch() {
    run(Driver::Either, async || {
        let (gpu, mut ranges) = (open(4 * MIB).await, DeviceRanges::new());
        for piece in [100, 50_000, 160, 70_001] {
            ranges
                .append(scattered(&gpu, piece * 10, piece).await)
                .unwrap();
        }
        let bytes = noise(1, ranges.len());
        gpu.upload(vec![bytes.clone()], ranges.clone())
            .await
            .unwrap();
        assert_holds(&gpu, &ranges, &bytes).await;
    });
}

#[test]
fn more_callers_than_the_queue_holds_get_their_own_bytes() {
    run(Driver::Either, async || {
        let (gpu, mut tasks) = (open(16 * MIB).await, JoinSet::new());
        for seed in 0..600 {
            let (gpu, bytes) = (gpu.clone(), noise(seed, 1 + seed * 31));
            tasks.spawn(
                async move { assert_holds(&gpu, &filled(&gpu, &bytes).await, &bytes).await },
            );
        }
        tasks.join_all().await;
        assert_eq!((gpu.used(), gpu.held()), (0, 16 * MIB));
    });
}

#[test]
fn a_fragmented_pool_serves_its_whole_budget() {
    run(Driver::Either, async || {
        let gpu = open(200 * PAGE_BYTES + 5).await;
        let mut pages = Vec::new();
        for seed in 0..200 {
            pages.push((seed, filled(&gpu, &noise(seed, PAGE_BYTES - seed)).await));
        }
        assert_eq!(gpu.allocate(1).await.unwrap_err(), GpuError::Full);
        pages.retain(|(seed, _)| seed % 2 == 0);
        let bytes = noise(999, 100 * PAGE_BYTES);
        assert_holds(&gpu, &filled(&gpu, &bytes).await, &bytes).await;
        for (seed, page) in pages {
            assert_holds(&gpu, &page, &noise(seed, PAGE_BYTES - seed)).await;
        }
        assert_eq!(
            gpu.allocate(gpu.budget()).await.unwrap().len(),
            200 * PAGE_BYTES
        );
        assert_eq!(gpu.allocate(u64::MAX).await.unwrap_err(), GpuError::Full);
    });
}

#[test]
fn the_pool_grows_by_chunks_and_a_buffer_may_span_them() {
    run(Driver::Either, async || {
        let gpu = open(CHUNK_BYTES + MIB).await;
        assert_eq!(gpu.held(), 0);
        let _most = gpu.allocate(CHUNK_BYTES - MIB).await.unwrap();
        assert_eq!(gpu.held(), CHUNK_BYTES);
        let bytes = noise(1, 2 * MIB);
        assert_holds(&gpu, &filled(&gpu, &bytes).await, &bytes).await;
        assert_eq!(gpu.held(), CHUNK_BYTES + MIB);
    });
}

#[test]
fn wrong_lengths_are_refused() {
    run(Driver::Either, async || {
        let (gpu, bytes) = (open(MIB).await, noise(1, MIB / 2));
        let (ranges, short) = (filled(&gpu, &bytes).await, filled(&gpu, &noise(2, 9)).await);
        assert_eq!(
            gpu.upload(vec![bytes.slice(1..)], ranges.clone()).await,
            Err(GpuError::Range)
        );
        assert_eq!(gpu.copy(short, ranges.clone()).await, Err(GpuError::Range));
        let mut huge = DeviceRanges::new();
        while huge.len() <= TRANSFER_BYTES_MAX {
            huge.append(ranges.clone()).unwrap();
        }
        assert_eq!(gpu.download(huge).await, Err(GpuError::TooLarge));
        assert_holds(&gpu, &ranges, &bytes).await;
    });
}

#[test]
fn memory_of_another_gpu_is_refused() {
    run(Driver::Test, async || {
        let (first, second) = (open(MIB).await, try_open(1, MIB).await.unwrap());
        let (here, there) = (
            filled(&first, &noise(1, 9)).await,
            filled(&second, &noise(2, 9)).await,
        );
        assert_eq!(
            first.copy(here, there.clone()).await,
            Err(GpuError::OtherGpu)
        );
        assert_eq!(first.download(there).await, Err(GpuError::OtherGpu));
    });
}
