//! The codec fuzzer: `ultrakv-codec-fuzz CASES SEED`. It runs small blocks of every kind through the lossless codecs, and larger
//! ones through all codecs.
//!
//! Lossless codecs must round-trip every bit, lossy ones must stay within their stated bound, corrupt payloads must yield an
//! error or values, and all instruction sets must agree. The last output line is JSON, which `tests/show/fuzzers/codec-fuzz` checks.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program that measures prints its figures, and tells a person what it does"
)]

use std::process::ExitCode;

use half::{bf16, f16};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ultrakv_base::to_usize;
use ultrakv_cache::codec::{Decoder, Encoder, Frame, Isa, RawBlock};
use ultrakv_cache::{BlockKind, BlockLayout, Codec, Dtype};

/// One fuzz case in this many is repeated with the other instruction sets and compared, because that costs extra runs.
const COMPARE_EVERY: u64 = 8;

/// Most failures that are listed; the rest are only counted.
const FAILURES_LISTED_MAX: usize = 100;

struct Fuzz {
    rng: ChaCha8Rng,
    encoder: Encoder,
    decoder: Decoder,
    others: Vec<(Encoder, Decoder)>,
    plain: Vec<u8>,
    payload: Vec<u8>,
    decoded: Vec<u8>,
    counts: Counts,
}

#[derive(Default, serde::Serialize)]
struct Counts {
    exact: u64,
    lossy: u64,
    damaged: u64,
    damage_refused: u64,
    compared: u64,
    failed: u64,
    failures: Vec<String>,
}

impl Fuzz {
    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        let at = self.rng.random_range(0..from.len());
        from.get(at)
            .copied()
            .unwrap_or_else(|| unreachable!("a place of the list"))
    }

    /// Fills `plain` with a random block (arbitrary bits, few bits, one repeated number, or realistic values), and returns its
    /// layout and token count.
    fn block(&mut self, large: bool) -> (BlockLayout, u32) {
        let dtype = self.pick(&[Dtype::Bf16, Dtype::F16, Dtype::F32]);
        let kind = self.pick(&[
            BlockKind::Kv,
            BlockKind::Kv,
            BlockKind::Latent,
            BlockKind::Opaque,
        ]);
        let (dims, tokens) = if large {
            (
                self.pick(&[16, 18, 24, 32, 48, 64]),
                self.pick(&[8_u32, 9, 16, 31, 48, 50]),
            )
        } else {
            (
                self.rng.random_range(1..12_u16),
                self.rng.random_range(1..7_u32),
            )
        };
        let layout = if kind == BlockKind::Opaque && !large {
            BlockLayout::OPAQUE
        } else {
            let kind = if kind == BlockKind::Opaque {
                BlockKind::Kv
            } else {
                kind
            };
            BlockLayout {
                kind,
                dtype,
                layers: self.pick(&[1, 1, 2]),
                kv_heads: self.pick(&[1, 1, 2]),
                head_size: dims,
            }
        };
        let bytes = layout
            .payload_bytes(tokens)
            .map_or_else(|| self.rng.random_range(1..200), to_usize);
        self.plain.resize(bytes, 0);
        if large {
            self.numbers(dtype, dims);
        } else {
            self.bits();
        }
        (layout, tokens)
    }

    fn bits(&mut self) {
        let style = self.rng.random_range(0..4);
        let mut bytes = std::mem::take(&mut self.plain);
        self.rng.fill_bytes(&mut bytes);
        match style {
            // Arbitrary bits, which include NaN, infinities and subnormal numbers.
            0 | 1 => {}
            2 => bytes.iter_mut().for_each(|byte| *byte &= 0x81),
            _ => {
                let one: [u8; 4] = self.rng.random();
                for (byte, same) in bytes.iter_mut().zip(one.iter().cycle()) {
                    *byte = *same;
                }
            }
        }
        self.plain = bytes;
    }

    fn numbers(&mut self, dtype: Dtype, dims: u16) {
        let scale = f32::exp2(self.rng.random_range(-12.0..6.0));
        let offset: f32 = self.pick(&[0.0, 1.0, 40.0]);
        let special = self.rng.random_range(0..16) == 0;
        let mut bytes = std::mem::take(&mut self.plain);
        let width = to_usize(dtype.bytes());
        for (at, slot) in bytes.chunks_exact_mut(width).enumerate() {
            let noise: f32 = (0..3).map(|_| self.rng.random_range(-1.0..1.0_f32)).sum();
            let shifted = at % usize::from(dims) % 13 == 5;
            let mut number = scale * (noise + if shifted { offset } else { 0.0 });
            if special && self.rng.random_range(0..64) == 0 {
                number = self.pick(&[
                    f32::NAN,
                    f32::INFINITY,
                    f32::NEG_INFINITY,
                    0.0,
                    -0.0,
                    1.0e-41,
                    f32::MAX,
                ]);
            }
            match dtype {
                Dtype::Bf16 => slot.copy_from_slice(&bf16::from_f32(number).to_le_bytes()),
                Dtype::F16 => slot.copy_from_slice(&f16::from_f32(number).to_le_bytes()),
                Dtype::F32 => slot.copy_from_slice(&number.to_le_bytes()),
            }
        }
        self.plain = bytes;
    }

    /// Encodes and decodes the block, and returns any mismatch as an error.
    fn round_trip(
        &mut self,
        codec: Codec,
        block: (BlockLayout, u32),
        exact_tokens: u16,
        compare: bool,
    ) -> Result<(), String> {
        let raw = RawBlock {
            exact_tokens,
            ..RawBlock::new(block.0, block.1, &self.plain)
        };
        let encoded = self
            .encoder
            .encode(codec, &raw, &mut self.payload)
            .map_err(|error| error.to_string())?;
        self.decoded.clear();
        self.decoded.resize(self.plain.len(), 0xee);
        if encoded.codec == Codec::Raw {
            self.decoded.copy_from_slice(&self.payload);
        } else {
            let frame = Frame::parse(&self.payload).map_err(|error| error.to_string())?;
            self.decoder
                .decode(&frame, &self.payload, &mut self.decoded)
                .map_err(|error| error.to_string())?;
            self.counts.compared += u64::from(compare);
            let others = self.others.iter_mut();
            for (encoder, decoder) in others.take(if compare { usize::MAX } else { 0 }) {
                let mut payload = Vec::new();
                let again = encoder
                    .encode(codec, &raw, &mut payload)
                    .map_err(|error| error.to_string())?;
                let mut decoded = vec![0; self.plain.len()];
                decoder
                    .decode(&frame, &payload, &mut decoded)
                    .map_err(|error| error.to_string())?;
                if again != encoded || payload != self.payload || decoded != self.decoded {
                    return Err("instruction sets differ".to_owned());
                }
            }
        }
        if encoded.codec.is_exact() {
            return if self.decoded == self.plain {
                Ok(())
            } else {
                Err("bits differ".to_owned())
            };
        }
        self.within(block.0.dtype, encoded.error_max)
    }

    fn within(&self, dtype: Dtype, bound: f32) -> Result<(), String> {
        let width = to_usize(dtype.bytes());
        for (a, b) in self
            .plain
            .chunks_exact(width)
            .zip(self.decoded.chunks_exact(width))
        {
            if a != b {
                let error = (load(dtype, a) - load(dtype, b)).abs();
                // Not `error > bound`: a NaN error must fail too.
                if !matches!(
                    error.partial_cmp(&bound),
                    Some(std::cmp::Ordering::Less | std::cmp::Ordering::Equal)
                ) {
                    return Err(format!("error {error} above the bound {bound}"));
                }
            }
        }
        Ok(())
    }

    /// Corrupts the payload and decodes it, which must yield an error or values and never panic.
    fn damage(&mut self) {
        let Ok(frame) = Frame::parse(&self.payload) else {
            return;
        };
        let head = frame.head_bytes();
        if self.payload.len() <= head {
            return;
        }
        for _ in 0..self.rng.random_range(1..4) {
            let at = self.rng.random_range(head..self.payload.len());
            let byte = self.rng.random();
            if let Some(slot) = self.payload.get_mut(at) {
                *slot = byte;
            }
        }
        self.counts.damaged += 1;
        let outcome = self
            .decoder
            .decode(&frame, &self.payload, &mut self.decoded);
        self.counts.damage_refused += u64::from(outcome.is_err());
    }

    /// Runs one case: a small block with a lossless codec, or a large, realistic one with any codec.
    fn case(&mut self, at: u64, large: bool) {
        let block = self.block(large);
        let codecs: &[Codec] = if large {
            &[
                Codec::Exponent,
                Codec::Planes,
                Codec::Int8,
                Codec::Fp8,
                Codec::Int4,
                Codec::Entropy,
                Codec::Archive,
            ]
        } else {
            &[Codec::Exponent, Codec::Planes]
        };
        let codec = self.pick(codecs);
        let exact_tokens = if large { self.pick(&[0, 0, 4]) } else { 0 };
        if let Err(reason) =
            self.round_trip(codec, block, exact_tokens, at.is_multiple_of(COMPARE_EVERY))
        {
            self.counts.failed += 1;
            if self.counts.failures.len() < FAILURES_LISTED_MAX {
                let failure = format!("case {at}, {codec}, {block:?}: {reason}");
                self.counts.failures.push(failure);
            }
        }
        if codec.is_exact() {
            self.counts.exact += 1
        } else {
            self.counts.lossy += 1
        }
        if at.is_multiple_of(4) {
            self.damage();
        }
    }
}

fn load(dtype: Dtype, bytes: &[u8]) -> f32 {
    match (dtype, bytes) {
        (Dtype::Bf16, [a, b]) => bf16::from_le_bytes([*a, *b]).to_f32(),
        (Dtype::F16, [a, b]) => f16::from_le_bytes([*a, *b]).to_f32(),
        (Dtype::F32, [a, b, c, d]) => f32::from_le_bytes([*a, *b, *c, *d]),
        _ => f32::NAN,
    }
}

fn main() -> ExitCode {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|argument| argument.parse::<u64>());
    let (Some(Ok(cases)), Some(Ok(seed))) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: ultrakv-codec-fuzz CASES SEED");
        return ExitCode::from(2);
    };
    let isa = Isa::detect();
    let mut fuzz = Fuzz {
        rng: ChaCha8Rng::seed_from_u64(seed),
        encoder: Encoder::new(isa),
        decoder: Decoder::new(isa),
        others: Isa::available()
            .into_iter()
            .filter(|other| *other != isa)
            .map(|other| (Encoder::new(other), Decoder::new(other)))
            .collect(),
        plain: Vec::new(),
        payload: Vec::new(),
        decoded: Vec::new(),
        counts: Counts::default(),
    };
    for at in 0..cases {
        fuzz.case(at, false);
        // One large case for every sixteen small ones.
        if at.is_multiple_of(16) {
            fuzz.case(at, true);
        }
        if at.is_multiple_of(1_000_000) {
            eprintln!("{at} of {cases}");
        }
    }
    match serde_json::to_string(&fuzz.counts) {
        Ok(text) => println!("{text}"),
        Err(error) => eprintln!("{error}"),
    }
    if fuzz.counts.failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
