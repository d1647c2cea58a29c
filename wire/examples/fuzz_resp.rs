//! Feeds mutated commands to the RESP parser. It must not panic, wait for more than its limit, or depend on how the input is
//! split. Arguments: the number of inputs, and a seed.

#![expect(clippy::print_stdout, reason = "a command-line program")]

use std::error::Error;

use bytes::{Bytes, BytesMut};
use ultrakv_wire::resp::{Frame, Output, ParseError, Parser, Reply};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const BYTES_MAX: usize = 96;
/// Most input bytes that the parser may wait for: a whole command, plus the line that announces a length past the limit.
const WAITING_BYTES_MAX: usize = BYTES_MAX + 24;
const ALPHABET: &[u8] = b"*$\r\n\r\n-0123456789999 \"'\\xaF\0\xff";

struct Random {
    seed: u64,
    drawn: u64,
}

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.drawn += 1;
        let number = xxh3_64_with_seed(&self.drawn.to_le_bytes(), self.seed);
        usize::try_from(number >> 32).unwrap_or(0) % bound.max(1)
    }

    fn text(&mut self, length_max: usize) -> Vec<u8> {
        let length = self.below(length_max + 1);
        let bytes = (0..length).filter_map(|_| ALPHABET.get(self.below(ALPHABET.len())));
        bytes.copied().collect()
    }
}

/// Encodes a command with the reply encoder, since an array of bulk strings has the same bytes as either.
fn encode(args: &[Bytes]) -> Vec<u8> {
    let mut output = Output::default();
    let args = args.iter().cloned().map(Reply::Bulk).collect();
    output.push(Reply::Array(args), false);
    let mut slices = [std::io::IoSlice::new(&[])];
    output.slices(&mut slices);
    let [slice] = slices;
    slice.to_vec()
}

fn parse(input: &[u8], piece_bytes: usize) -> (Vec<Frame>, Option<ParseError>) {
    let (mut parser, mut buffer, mut frames) = (Parser::default(), BytesMut::new(), Vec::new());
    for piece in input.chunks(piece_bytes) {
        buffer.extend_from_slice(piece);
        loop {
            match parser.parse(&mut buffer, BYTES_MAX, true) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
        assert!(buffer.len() <= WAITING_BYTES_MAX, "{input:?}");
    }
    (frames, None)
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let inputs: u64 = arguments.next().ok_or("usage: INPUTS SEED")?.parse()?;
    let seed = arguments.next().ok_or("usage: INPUTS SEED")?.parse()?;
    let (mut random, mut refused) = (Random { seed, drawn: 0 }, 0);
    for _ in 0..inputs {
        let mut args = vec![Bytes::from_static(b"SET")];
        for _ in 0..random.below(4) {
            args.push(Bytes::from(random.text(12)));
        }
        let mut input = encode(&args);
        let intact = (vec![Frame::Command(args)], None);
        assert_eq!(parse(&input, 1 + random.below(64)), intact);
        input.extend(random.text(120));
        for _ in 0..random.below(4) {
            let start = random.below(input.len());
            let end = input.len().min(start + random.below(4));
            drop(input.splice(start..end, random.text(6)));
        }
        let whole = parse(&input, usize::MAX);
        assert_eq!(parse(&input, 1 + random.below(16)), whole, "{input:?}");
        refused += u64::from(whole.1.is_some());
    }
    println!("{refused} refused");
    println!("{inputs} inputs, 0 failures");
    Ok(())
}
