//! A stream as editors and spreadsheets save it, read as UTF-8 without a byte order mark and with `\n` as the line end.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Decodes UTF-16 that has a byte order mark. Other bytes pass unchanged, apart from line ends.
pub(crate) fn decoded(from: impl Read) -> impl BufRead {
    let mut builder = DecodeReaderBytesBuilder::new();
    BufReader::new(LineEnds {
        from: builder.utf8_passthru(true).strip_bom(true).build(from),
        after_cr: false,
    })
}

struct LineEnds<R> {
    from: R,
    after_cr: bool,
}

impl<R: Read> Read for LineEnds<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.from.read(buffer)?;
            let mut text = Vec::with_capacity(read);
            for &byte in buffer.iter().take(read) {
                match (std::mem::replace(&mut self.after_cr, byte == b'\r'), byte) {
                    (true, b'\n') => {}
                    (_, b'\r') => text.push(b'\n'),
                    _ => text.push(byte),
                }
            }
            // A read of only the `\n` of a `\r\n` is not the end.
            if read == 0 || !text.is_empty() {
                return text.as_slice().read(buffer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_end_that_is_split_between_reads_counts_once() {
        let parts = b"abcd\r".chain(&b"\n"[..]).chain(&b"e\rf"[..]);
        assert_eq!(io::read_to_string(decoded(parts)).unwrap(), "abcd\ne\nf");
    }
}
