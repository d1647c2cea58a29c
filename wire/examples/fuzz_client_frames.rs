//! Feeds mutated requests to the parser of the binary protocol. It must not panic, and whatever it accepts must encode to
//! the same bytes. Arguments: the number of inputs, and a seed.

#![expect(clippy::print_stdout, reason = "a command-line program")]

use std::error::Error;

use ultrakv_wire::client::{Chain, Item, Kind, parse_head, parse_region};
use xxhash_rust::xxh3::xxh3_64_with_seed;

struct Random {
    seed: u64,
    drawn: u64,
}

impl Random {
    fn next(&mut self) -> u64 {
        self.drawn += 1;
        xxh3_64_with_seed(&self.drawn.to_le_bytes(), self.seed)
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() >> 32).unwrap_or(0) % bound.max(1)
    }
}

fn valid_frame(random: &mut Random) -> Vec<u8> {
    let kind = Kind::REQUESTS.get(random.below(Kind::REQUESTS.len()));
    let kind = kind.copied().unwrap_or(Kind::Load);
    let count = 1 + random.below(12);
    let keys = (0..count).map(|_| &[7; 64][..1 + random.below(64)]);
    let keys = keys.collect();
    let items = (0..).take(random.below(count + 1)).map(|index| Item {
        index,
        region: 1,
        offset: random.next(),
        length: random.next(),
    });
    let chain = Chain {
        options: br#"{"model":"m"}"#,
        keys,
        items: items.collect(),
    };
    let mut body = chain.encode(kind);
    if random.below(2) == 0 {
        let kept = u32::try_from(random.below(4)).unwrap_or(0);
        let prefix = [&random.next().to_le_bytes()[..], &kept.to_le_bytes()].concat();
        let at = 4 + chain.options.len();
        body.splice(at..at, prefix);
    }
    kind.frame(&body)
}

fn mutate(frame: &mut Vec<u8>, random: &mut Random) {
    let at = random.below(frame.len());
    let word = match random.below(3) {
        0 => [0; 8],
        1 => [0xFF; 8],
        _ => random.next().to_le_bytes(),
    };
    let word = word.into_iter().take(1 + random.below(8));
    match random.below(8) {
        0 => frame.truncate(at),
        1 => drop(frame.splice(at..at, word)),
        _ => frame
            .iter_mut()
            .skip(at)
            .zip(word)
            .for_each(|(byte, new)| *byte = new),
    }
}

/// Whether the frame is a request with a chain, in either version. The body is parsed even if the head gives another length.
fn is_accepted(frame: &[u8]) -> bool {
    let Some((head, body)) = frame.split_first_chunk() else {
        return false;
    };
    let Ok((kind, _)) = parse_head(*head) else {
        return false;
    };
    assert_eq!(parse_region(body).is_ok(), body.len() == 4);
    let first = Chain::parse(kind, body).inspect(|chain| assert_eq!(chain.encode(kind), body));
    let second = Chain::parse_version(2, kind, body).inspect(|(prefix, chain)| {
        // Version 2 adds 12 bytes after the options.
        let mut without_prefix = body.to_vec();
        let at = 4 + chain.options.len();
        without_prefix.drain(at..at + 12);
        assert_eq!(chain.encode(kind), without_prefix);
        let length = prefix.kept + chain.keys.len();
        assert!(chain.items.iter().all(|item| item.position() < length));
    });
    first.is_ok() || second.is_ok()
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let inputs: u64 = arguments.next().ok_or("usage: INPUTS SEED")?.parse()?;
    let seed = arguments.next().ok_or("usage: INPUTS SEED")?.parse()?;
    let mut random = Random { seed, drawn: 0 };
    let mut accepted = 0;
    for _ in 0..inputs {
        let mut frame = valid_frame(&mut random);
        for _ in 0..=random.below(3) {
            mutate(&mut frame, &mut random);
        }
        accepted += u64::from(is_accepted(&frame));
    }
    println!(
        "{accepted} accepted and encoded to the same bytes, {} refused",
        inputs - accepted
    );
    println!("{inputs} inputs, 0 failures");
    Ok(())
}
