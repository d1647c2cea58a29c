//! The memory of a second process, which plays an engine.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::{env, fs};

use ultrakv_gpu::{DeviceRanges, GpuError};

use super::raw::Raw;
use super::{
    Driver, MIB, abandon, assert_holds, assert_same, control, filled, noise, open, run, same_test,
};

const ENGINE: &str = "ULTRAKV_GPU_TEST_ENGINE";

/// Plays an inference engine in a child process: exports GPU memory by CUDA IPC, and dumps it to a file for each line on stdin.
fn engine() {
    let raw = Raw::new();
    let memory = raw.allocate(&noise(1, 2 * MIB));
    fs::write(control("handle"), raw.export(memory)).unwrap();
    println!("engine: ready");
    for _ in std::io::stdin().lines() {
        fs::write(control("memory"), raw.read(memory, 2 << 20)).unwrap();
        println!("engine: ready");
    }
}

#[test]
fn an_engines_pages_are_stored_and_loaded_and_it_dies_without_harm() {
    run(Driver::Either, async || {
        if env::var_os(ENGINE).is_some() {
            return engine();
        }
        let (_, mut command) = same_test(&|| ());
        command
            .env(ENGINE, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut ready = || assert!(lines.any(|line| line.unwrap().ends_with("engine: ready")));
        ready();
        let handle = fs::read(control("handle")).unwrap().try_into().unwrap();

        let gpu = open(MIB).await;
        let import = gpu.import(handle).await.unwrap();
        assert_eq!(import.len(), 2 * MIB);
        let (mut pages, mut memory) = (DeviceRanges::new(), noise(1, 2 * MIB).to_vec());
        for (offset, len) in [(2 * MIB, 1), (1, 2 * MIB), (u64::MAX, 2)] {
            assert_eq!(pages.push(&import, offset, len), Err(GpuError::Range));
        }
        // From the very end downwards.
        let (loaded, mut stored) = (noise(2, 40 * 512), Vec::new());
        for (index, part) in loaded.chunks(512).enumerate() {
            let offset = memory.len() - 512 - index * 50_000;
            pages
                .push(&import, offset.try_into().unwrap(), 512)
                .unwrap();
            stored.extend_from_slice(&memory[offset..offset + 512]);
            memory[offset..offset + 512].copy_from_slice(part);
        }
        drop(import);
        let block = gpu.allocate(pages.len()).await.unwrap().place();
        gpu.copy(pages.clone(), block.clone()).await.unwrap();
        gpu.copy(filled(&gpu, &loaded).await, pages.clone())
            .await
            .unwrap();
        writeln!(child.stdin.as_mut().unwrap()).unwrap();
        ready();
        assert_same(&fs::read(control("memory")).unwrap(), &memory);

        abandon(gpu.upload(vec![loaded.clone()], pages)).await;
        child.kill().unwrap();
        child.wait().unwrap();
        // After this upload the abandoned one has ended, and the import is closed.
        filled(&gpu, &loaded).await;
        for handle in [handle, [0; 64]] {
            assert_eq!(gpu.import(handle).await.unwrap_err().code(), "gpu_import");
        }
        assert_holds(&gpu, &block, &stored).await;
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let is_engines =
            |line: &&str| line.contains("ultrakv-test-gpu") && mapped_bytes(line) == 2 * MIB;
        assert_eq!(maps.lines().find(is_engines), None);
    });
}

fn mapped_bytes(line: &str) -> u64 {
    let mut addresses = line
        .split(['-', ' '])
        .map(|field| u64::from_str_radix(field, 16));
    let start = addresses.next().unwrap().unwrap();
    addresses.next().unwrap().unwrap() - start
}
