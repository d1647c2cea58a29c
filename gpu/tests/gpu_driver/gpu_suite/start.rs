//! Discovery and the self-test, which also has to catch planted bugs.

use std::fs;
use std::process::Command;

use ultrakv_gpu::{Gpu, Unavailable, discover};

use super::{
    Driver, MIB, assert_holds, control, filled, inject, noise, open, print_line, run, try_open,
};

#[test]
fn every_gpu_has_its_own_uuid_and_passes_the_self_test() {
    run(Driver::Either, async || {
        let mut seen = Vec::new();
        for info in discover().unwrap() {
            assert!(!seen.contains(&info.uuid) && !info.name.is_empty());
            seen.push(info.uuid);
            let gpu = Gpu::open(info, 0, false).await.unwrap();
            assert!((1..gpu.info().total_bytes).contains(&gpu.free_bytes()));
            assert!(!gpu.is_pinned());
        }
    });
}

#[test]
fn uuids_are_shown_as_nvidia_does() {
    run(Driver::TestWith("3"), async || {
        let gpus = discover().unwrap();
        assert_eq!(gpus.len(), 3);
        assert_eq!(
            gpus[2].uuid.to_string(),
            "GPU-756c7472-616b-762d-7465-73742d677002"
        );
    });
}

#[test]
fn no_driver_is_a_reason() {
    run(Driver::Absent, async || {
        let libraries = Command::new("/sbin/ldconfig").arg("-p").output().unwrap();
        if String::from_utf8_lossy(&libraries.stdout).contains("libcuda.so") {
            return print_line("skipped: this machine has a CUDA library");
        }
        assert_eq!(discover(), Err(Unavailable::NoDriver));
    });
}

#[test]
fn a_missing_function_is_a_reason() {
    run(Driver::Empty, async || {
        assert_eq!(discover(), Err(Unavailable::MissingSymbol("cuInit")));
    });
}

#[test]
fn a_stub_is_a_reason() {
    run(Driver::TestWith("stub"), async || {
        assert_eq!(discover(), Err(Unavailable::Stub));
    });
}

#[test]
fn no_device_is_a_reason() {
    run(Driver::TestWith("0"), async || {
        assert_eq!(discover(), Err(Unavailable::NoDevice));
    });
}

#[test]
fn a_broken_driver_is_a_reason() {
    run(Driver::TestWith("broken"), async || {
        let reason = "cuInit returned CUDA_ERROR_UNKNOWN".to_owned();
        assert_eq!(discover(), Err(Unavailable::InitFailed(reason)));
    });
}

#[test]
fn a_full_gpu_does_not_start() {
    run(Driver::Test, async || {
        inject("oom-0");
        assert_eq!(
            try_open(0, MIB).await.unwrap_err().code(),
            "gpu_init_failed"
        );
        try_open(1, MIB).await.unwrap();
    });
}

#[test]
fn copies_go_on_without_pinned_memory() {
    run(Driver::Test, async || {
        assert!(open(0).await.is_pinned());
        inject("no-pin-0");
        let (gpu, bytes) = (open(MIB).await, noise(1, MIB));
        assert!(!gpu.is_pinned());
        assert_holds(&gpu, &filled(&gpu, &bytes).await, &bytes).await;
    });
}

#[test]
fn copies_go_on_without_batches() {
    run(Driver::Test, async || {
        assert!(open(0).await.has_batches());
        inject("no-batch-0");
        // The self-test copies in pieces.
        assert!(!open(0).await.has_batches());
    });
}

#[test]
fn planted_faults_of_copies_are_caught() {
    run(Driver::Test, async || {
        // With `no-wait`, events count as reached at once, as if the caller had not waited for them.
        inject("no-wait-0");
        inject("corrupt-1");
        for ordinal in 0..2 {
            let caught = Unavailable::SelfTestFailed("a copy gave wrong bytes".into());
            assert_eq!(try_open(ordinal, 0).await.unwrap_err(), caught);
        }
    });
}

#[test]
fn planted_bugs_in_kernels_are_caught() {
    run(Driver::TestWith("8"), async || {
        let bugs = [
            (
                "an overrun",
                "setp.ge.u32",
                "setp.gt.u32",
                "scatter gave wrong bytes",
            ),
            (
                "a wrong stride",
                "%r19, 16;",
                "%r19, 32;",
                "scatter gave wrong bytes",
            ),
            (
                "a wrong table stride",
                "%r10, 24;",
                "%r10, 16;",
                "ILLEGAL_ADDRESS",
            ),
            (
                "a misaligned vector",
                "%rd9, 15;",
                "%rd9, 0;",
                "MISALIGNED_ADDRESS",
            ),
            (
                "a wrong sign",
                "add.rn.f32",
                "sub.rn.f32",
                "int8 decoding gave wrong bytes",
            ),
            (
                "an unknown instruction",
                "mul.rn.f32",
                "mul.rz.f32",
                "INVALID_PTX",
            ),
        ];
        for (ordinal, (bug, old, new, symptom)) in bugs.into_iter().enumerate() {
            assert!(
                include_str!("../../../kernels/kernels.ptx").contains(old),
                "{bug}"
            );
            fs::write(control("edit-ptx"), format!("{old}\n{new}")).unwrap();
            let reason = try_open(ordinal, 0).await.expect_err(bug).to_string();
            assert!(reason.contains(symptom), "{bug}: {reason}");
        }
    });
}
