//! Direct I/O on ranges of any alignment. The kernel needs offsets, lengths and addresses that are multiples of the sector size.

use std::fs::File;
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use ultrakv_base::{to_u64, to_usize};

/// Shorter transfers are buffered: the page cache merges them.
pub(crate) const BYTES_MIN: u64 = 64 << 10;
/// A multiple of every usual sector size.
const ALIGNMENT: usize = 4_096;
/// The most bytes in one direct write, and so in its buffer.
const STEP_BYTES: usize = 8 << 20;

/// The distance from an offset to the aligned one at or before it.
fn excess(offset: u64) -> usize {
    to_usize(offset % to_u64(ALIGNMENT))
}

/// The distance from an offset to the aligned one at or after it.
fn shortfall(offset: u64) -> usize {
    (ALIGNMENT - excess(offset)) % ALIGNMENT
}

fn address(bytes: &[u8]) -> u64 {
    to_u64(bytes.as_ptr().addr())
}

/// The zeros to write at `offset` before a payload, so that the payload can go from its pages to the disk without a copy.
pub(crate) fn padding(offset: u64, payload_bytes: u64) -> Vec<u8> {
    if payload_bytes >= BYTES_MIN && excess(payload_bytes) == 0 {
        vec![0; shortfall(offset)]
    } else {
        Vec::new()
    }
}

/// Reads the aligned range around the wanted one, and returns a view of the wanted one.
pub(crate) fn read(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let skipped = excess(offset);
    let start = offset - to_u64(excess(offset));
    let aligned_length = (skipped + length).next_multiple_of(ALIGNMENT);
    let mut buffer = vec![0; aligned_length + ALIGNMENT];
    let first = shortfall(address(&buffer));
    let aligned = &mut buffer[first..][..aligned_length];
    let mut done = 0;
    while done < skipped + length {
        match file.read_at(&mut aligned[done..], start + to_u64(done)) {
            // Only the end of the file stops a read inside a sector.
            Ok(read) if read == 0 || read % 512 != 0 && done + read < skipped + length => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from(buffer).slice(first + skipped..first + skipped + length))
}

/// Fills the parts with consecutive bytes. Only a part that is not aligned, in memory or in the file, costs a copy.
pub(crate) fn read_into(file: &File, mut offset: u64, parts: &mut [&mut [u8]]) -> io::Result<()> {
    for part in parts {
        let length = to_u64(part.len());
        if excess(offset | address(part) | length) == 0 {
            file.read_exact_at(part, offset)?;
        } else {
            part.copy_from_slice(&read(file, offset, part.len())?);
        }
        offset += length;
    }
    Ok(())
}

/// Writes the aligned middle of the pieces through `direct`, and their two ends through `buffered`. Both are the same file.
pub(crate) fn write(
    buffered: &File,
    direct: &File,
    offset: u64,
    pieces: &[&[u8]],
) -> io::Result<()> {
    let length: usize = pieces.iter().map(|piece| piece.len()).sum();
    let head = shortfall(offset).min(length);
    let tail = length - (length - head) % ALIGNMENT;
    write_all(buffered, offset, &range(pieces, 0, head))?;
    for start in (head..tail).step_by(STEP_BYTES) {
        let end = tail.min(start + STEP_BYTES);
        let step = range(pieces, start, end);
        let offset = offset + to_u64(start);
        if step
            .iter()
            .all(|piece| excess(address(piece) | to_u64(piece.len())) == 0)
        {
            write_all(direct, offset, &step)?;
        } else {
            let mut buffer = Vec::with_capacity(ALIGNMENT + end - start);
            let first = shortfall(address(&buffer));
            buffer.resize(first, 0);
            step.iter()
                .for_each(|piece| buffer.extend_from_slice(piece));
            write_all(direct, offset, &[&buffer[first..]])?;
        }
    }
    write_all(
        buffered,
        offset + to_u64(tail),
        &range(pieces, tail, length),
    )
}

/// The parts of the pieces that lie in a range of their concatenation. None is empty.
fn range<'a>(pieces: &[&'a [u8]], mut start: usize, mut end: usize) -> Vec<&'a [u8]> {
    let parts = pieces.iter().filter_map(|piece| {
        let part = piece.get(start..end.min(piece.len()));
        start = start.saturating_sub(piece.len());
        end = end.saturating_sub(piece.len());
        part.filter(|part| !part.is_empty())
    });
    parts.collect()
}

/// Writes the pieces back to back.
pub(crate) fn write_all(mut file: &File, offset: u64, pieces: &[&[u8]]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut left = slices.as_mut_slice();
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        match file.write_vectored(left) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut left, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
