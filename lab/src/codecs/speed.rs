//! Measures each codec's single-core encode and decode throughput, against memcpy in the same run.
//!
//! It uses thread CPU time, so other load on the machine does not lower the results. The codecs' rounds are interleaved, and
//! medians are reported.
#![expect(clippy::as_conversions, reason = "bytes, far below 2^52, become rates")]

use std::hint::black_box;

use serde::Serialize;
use ultrakv_cache::Codec;
use ultrakv_cache::codec::{Decoder, Encoder, Isa};

use super::blocks::{Blocks, decode, encode};
use crate::core_time::thread_cpu_seconds;

/// One codec's throughput, in 10^9 unencoded bytes per second.
#[derive(Clone, Debug, Serialize)]
pub struct Speed {
    /// The codec's name, or `memcpy`.
    pub codec: &'static str,
    /// The encoding speed in GB/s, including the payload's checksum and, for lossless codecs, that of the original.
    pub encode_gbs: f64,
    /// The decoding speed, in GB/s.
    pub decode_gbs: f64,
    /// The speed of verifying the payload's checksum and then decoding, in GB/s.
    pub checked_gbs: f64,
}

fn timed(work: impl FnOnce()) -> f64 {
    let began = thread_cpu_seconds();
    work();
    thread_cpu_seconds() - began
}

fn median(mut numbers: Vec<f64>) -> f64 {
    numbers.sort_by(f64::total_cmp);
    numbers.get(numbers.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Measures memcpy and then every codec, in `rounds` interleaved rounds.
///
/// # Panics
/// If a payload fails its checksum, which would invalidate the results.
pub fn measure(blocks: &Blocks, codecs: &[Codec], isa: Isa, rounds: usize) -> Vec<Speed> {
    let mut encoder = Encoder::new(isa);
    let mut decoder = Decoder::new(isa);
    let mut outputs: Vec<Vec<u8>> = blocks
        .plain()
        .iter()
        .map(|plain| vec![0; plain.len()])
        .collect();
    let mut copies = Vec::new();
    let mut stored: Vec<Vec<_>> = Vec::new();
    for codec in codecs {
        stored.push(
            blocks
                .raw()
                .map(|block| encode(&mut encoder, *codec, &block))
                .collect(),
        );
    }
    let mut times = vec![[const { Vec::new() }; 3]; codecs.len()];
    for _ in 0..rounds {
        copies.push(timed(|| {
            for (output, plain) in outputs.iter_mut().zip(blocks.plain()) {
                output.copy_from_slice(plain);
                black_box(output);
            }
        }));
        for ((codec, stored), [encodes, decodes, checks]) in
            codecs.iter().zip(&mut stored).zip(&mut times)
        {
            encodes.push(timed(|| {
                for (block, stored) in blocks.raw().zip(stored.iter_mut()) {
                    let _ = black_box(encoder.encode(*codec, &block, &mut stored.payload));
                }
            }));
            decodes.push(timed(|| {
                for (stored, output) in stored.iter().zip(&mut outputs) {
                    decode(&mut decoder, stored, output);
                    black_box(output);
                }
            }));
            checks.push(timed(|| {
                for (stored, output) in stored.iter().zip(&mut outputs) {
                    assert!(
                        is_intact(stored),
                        "a payload changed during the measurement"
                    );
                    decode(&mut decoder, stored, output);
                    black_box(output);
                }
            }));
        }
    }
    let rate = |seconds: Vec<f64>| blocks.plain_bytes() as f64 * 1e-9 / median(seconds);
    let copy = rate(copies);
    let mut speeds = vec![Speed {
        codec: "memcpy",
        encode_gbs: copy,
        decode_gbs: copy,
        checked_gbs: copy,
    }];
    for (codec, [encodes, decodes, checks]) in codecs.iter().zip(times) {
        speeds.push(Speed {
            codec: codec.name(),
            encode_gbs: rate(encodes),
            decode_gbs: rate(decodes),
            checked_gbs: rate(checks),
        });
    }
    speeds
}

/// Returns whether every layer's body matches its checksum.
fn is_intact(stored: &super::blocks::Stored) -> bool {
    let Ok(frame) = ultrakv_cache::codec::Frame::parse(&stored.payload) else {
        return stored.encoded.codec == Codec::Raw;
    };
    (0..frame.layers()).all(|layer| {
        let body = frame.body(layer).and_then(|body| stored.payload.get(body));
        body.is_some_and(|body| frame.verify_body(layer, body))
    })
}
