//! A second, cheap checksum of a block in memory, over a 64th of its bytes.
//!
//! It covers one cache line of each 4 KiB, and both ends of each extent. So it changes when a page holds another block's bytes or zeros,
//! which is what faults of software do. It misses most single bits. A sample depends on where the extents end, and is never stored.

use std::num::NonZeroU64;

use crate::checksum::Checksum;

const LINE_BYTES: usize = 64;
const PAGE_BYTES: usize = 4 << 10;
const PAGE_LINES: usize = PAGE_BYTES / LINE_BYTES;
/// Each page gives the line this many after the previous page's. It is odd, so that all positions in a tensor's rows have their turn.
const LINE_STEP: usize = 23;
/// Lines are copied together before they are hashed, so that the processor waits for many of them at once.
const GATHERED_LINES: usize = 64;

/// The checksum of some lines of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample(NonZeroU64);

impl Sample {
    /// Samples the extents of the block whose full checksum is `checksum`.
    pub fn of<'a>(checksum: u64, extents: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut sum = Checksum::with_seed(checksum);
        let mut gathered = [[0; LINE_BYTES]; GATHERED_LINES];
        for extent in extents {
            let (pages, rest) = extent.as_chunks::<PAGE_BYTES>();
            let mut position = 0;
            for pages in pages.chunks(GATHERED_LINES) {
                for (line, page) in gathered.iter_mut().zip(pages) {
                    *line = *line_of(page, position);
                    position += LINE_STEP;
                }
                sum.update(gathered[..pages.len()].as_flattened());
            }
            sum.update(first_line(extent));
            sum.update(first_line(rest));
            sum.update(&extent[extent.len().saturating_sub(LINE_BYTES)..]);
        }
        Self(NonZeroU64::new(sum.finish()).unwrap_or(NonZeroU64::MIN))
    }
}

// With a call for each line, the processor waits for fewer lines at once.
#[inline]
// Indices are in range: a page has `PAGE_LINES` lines.
fn line_of(page: &[u8; PAGE_BYTES], position: usize) -> &[u8; LINE_BYTES] {
    &page.as_chunks().0[position % PAGE_LINES]
}

fn first_line(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(LINE_BYTES)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn noise(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn changes_with_any_page_either_end_of_an_extent_and_the_checksum(len in 2..300_000_usize, cut in any::<prop::sample::Index>()) {
            let block = noise(len);
            let cut = 1 + cut.index(len - 1);
            let sample = |checksum, bytes: &[u8]| Sample::of(checksum, [&bytes[..cut], &bytes[cut..]]);
            let intact = sample(1, &block);
            prop_assert_ne!(sample(2, &block), intact);
            let ends = [0, cut - 1, cut, len - 1].map(|at| at..at + 1);
            let pages = |start: usize, end: usize| (start..end).step_by(PAGE_BYTES).map(move |at| at..end.min(at + PAGE_BYTES));
            for range in pages(0, cut).chain(pages(cut, len)).chain(ends) {
                let mut damaged = block.clone();
                damaged[range.clone()].iter_mut().for_each(|byte| *byte ^= 1);
                prop_assert_ne!(sample(1, &damaged), intact, "{:?}", range);
            }
        }
    }
}
