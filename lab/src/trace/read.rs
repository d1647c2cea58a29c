//! Trace parsers for Mooncake's JSON lines, libCacheSim's CSV and UltraKV's JSON lines. The caller specifies the format.
//!
//! # Source
//! Mooncake: "Mooncake: Trading more storage for less computation", FAST 2025, directory `FAST25-release/traces` of its
//! repository. libCacheSim: its documentation of CSV traces with a header. UltraKV's format is Mooncake's with a first line that
//! gives the tokens per block, so that nothing has to be assumed.

#![warn(clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};

use serde::Deserialize;
use thiserror::Error;

use super::{Request, Trace, table};
use crate::decoded::decoded;

/// Tokens of a block in Mooncake's traces.
const MOONCAKE_BLOCK_TOKENS: u32 = 512;

/// Longest line read: a chain of a million blocks.
pub(super) const LINE_BYTES_MAX: u64 = 16 << 20;

/// The first bytes of a trace in UltraKV's format, as this crate writes it.
#[cfg(test)]
pub(crate) const OURS_BEGINS: &[u8] = b"{\"ultrakv_trace\"";

/// A trace file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Mooncake's trace format: `{"timestamp": ms, "hash_ids": [..], ..}` per line; equal ids mean equal prefixes, a block has 512 tokens.
    Mooncake,
    /// CSV with a header that includes the columns `time` and `obj_id`. Every object is one block without a parent; other columns,
    /// such as sizes, are ignored.
    CacheSimCsv,
    /// UltraKV's trace format: a line `{"ultrakv_trace": 1, "block_tokens": n}`, then Mooncake's lines.
    Ours,
}

/// Why a trace cannot be read.
#[derive(Debug, Error)]
pub enum TraceError {
    /// The file or pipe failed.
    #[error("line {line}: reading failed")]
    Io {
        /// The number of the trace's line that could not be read, from 1.
        line: usize,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A line does not match the format.
    #[error("line {line}: {what}")]
    Malformed {
        /// The number of the trace's malformed line, from 1.
        line: usize,
        /// Why the trace's line is malformed.
        what: String,
    },
    /// A block id has two different parents, so the ids identify single blocks and not prefixes.
    #[error(
        "line {line}: block {id} follows {after:?} here but had a different parent earlier; an id must identify a whole prefix"
    )]
    NotChained {
        /// The number of the trace's line that gives a block id a second parent, from 1.
        line: usize,
        /// The block id that has two different parents.
        id: u64,
        /// The parent that the block id has on the offending line.
        after: Option<u64>,
    },
    /// The trace has no requests.
    #[error("the trace has no requests")]
    Empty,
}

impl TraceError {
    /// Returns a stable, machine-readable code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Io { .. } => "trace_unreadable",
            Self::Malformed { .. } => "trace_malformed",
            Self::NotChained { .. } => "trace_not_chained",
            Self::Empty => "trace_empty",
        }
    }
}

#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    hash_ids: Vec<u64>,
}

#[derive(Deserialize)]
struct Header {
    ultrakv_trace: u32,
    block_tokens: u32,
}

/// Maps a file's ids to block numbers, and checks that each id has only one parent.
#[derive(Default)]
struct Ids {
    numbers: BTreeMap<u64, (u32, Option<u64>)>,
}

impl Ids {
    fn chain(
        &mut self,
        trace: &mut Trace,
        ids: &[u64],
        line: usize,
    ) -> Result<Vec<u32>, TraceError> {
        let mut blocks = Vec::with_capacity(ids.len());
        let mut after = None;
        for id in ids {
            let (number, first_after) = *self
                .numbers
                .entry(*id)
                .or_insert_with(|| (trace.add_block(), after));
            if first_after != after {
                return Err(TraceError::NotChained {
                    line,
                    id: *id,
                    after,
                });
            }
            blocks.push(number);
            after = Some(*id);
        }
        Ok(blocks)
    }
}

/// Reads a whole trace.
///
/// # Errors
/// [`TraceError`] with the line at fault.
pub fn read(name: &str, format: Format, from: impl BufRead) -> Result<Trace, TraceError> {
    let mut trace = Trace::new(name, MOONCAKE_BLOCK_TOKENS);
    let mut lines = Lines {
        // With a final line end, a CSV field that ends in one shows an unclosed quote.
        from: decoded(from).chain(&b"\n"[..]),
        number: 0,
    };
    if format == Format::Ours
        && let Some(row) = lines.next_filled()?
    {
        trace.block_tokens = header(&row, lines.number)?;
    }
    match format {
        Format::CacheSimCsv => table::read(lines, &mut trace)?,
        Format::Mooncake | Format::Ours => json_lines(lines, &mut trace)?,
    }
    if trace.requests.is_empty() {
        return Err(TraceError::Empty);
    }
    Ok(trace)
}

/// A stream and the number of the last line read from it.
pub(super) struct Lines<R> {
    pub(super) from: R,
    pub(super) number: usize,
}

impl<R: BufRead> Lines<R> {
    /// The next line that is not blank.
    pub(super) fn next_filled(&mut self) -> Result<Option<String>, TraceError> {
        loop {
            self.number += 1;
            let line = self.number;
            let mut bytes = Vec::new();
            let mut bounded = self.from.by_ref().take(LINE_BYTES_MAX);
            let read = bounded.read_until(b'\n', &mut bytes);
            if read.map_err(|source| TraceError::Io { line, source })? == 0 {
                return Ok(None);
            }
            if bounded.limit() == 0 {
                return Err(malformed(
                    line,
                    format!("longer than {LINE_BYTES_MAX} bytes"),
                ));
            }
            if bytes.contains(&0) {
                let what = "has NUL bytes, like an archive, a workbook or UTF-16 without a byte order mark; save it as UTF-8 text";
                return Err(malformed(line, what));
            }
            if !bytes.trim_ascii().is_empty() {
                return Ok(Some(String::from_utf8_lossy_owned(bytes)));
            }
        }
    }
}

fn json_lines(mut lines: Lines<impl BufRead>, trace: &mut Trace) -> Result<(), TraceError> {
    let mut ids = Ids::default();
    while let Some(row) = lines.next_filled()? {
        let line = lines.number;
        let parsed: Line = json(&row, line)?;
        let blocks = ids.chain(trace, &parsed.hash_ids, line)?;
        if !blocks.is_empty() {
            let at_ms = millis(parsed.timestamp)
                .ok_or_else(|| malformed(line, "the timestamp is negative or too large"))?;
            trace.requests.push(Request { at_ms, blocks });
        }
    }
    Ok(())
}

fn json<'a, T: Deserialize<'a>>(row: &'a str, line: usize) -> Result<T, TraceError> {
    let row = row.trim_end();
    if !row.trim_start().starts_with('{') {
        let what = format!("expected one JSON object per line, found {}", excerpt(row));
        return Err(malformed(line, what));
    }
    serde_json::from_str(row).map_err(|error| {
        let cause = error
            .to_string()
            .replace(" at line 1 column ", " at column ");
        malformed(line, format!("{cause} of {}", excerpt(row)))
    })
}

pub(super) fn malformed(line: usize, what: impl ToString) -> TraceError {
    let what = what.to_string();
    TraceError::Malformed { line, what }
}

/// The start of a text, quoted for an error message.
pub(super) fn excerpt(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let shown = text.trim().chars().take(CHARS_MAX);
    let shown = shown.map(|c| if c.is_control() { ' ' } else { c });
    format!("`{}`", String::from_iter(shown))
}

fn header(row: &str, line: usize) -> Result<u32, TraceError> {
    let header: Header = json(row, line)?;
    if header.ultrakv_trace != 1 || header.block_tokens == 0 {
        return Err(malformed(
            line,
            "expected version 1 and at least one token per block",
        ));
    }
    Ok(header.block_tokens)
}

#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "checked to be a number from zero to below 2^53"
)]
pub(super) fn millis(ms: f64) -> Option<u64> {
    (0.0..9e15).contains(&ms).then_some(ms as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_str(format: Format, text: &str) -> Result<Trace, TraceError> {
        read("test", format, text.as_bytes())
    }

    #[test]
    fn reads_each_format() {
        let lines = "{\"timestamp\": 5, \"input_length\": 9, \"hash_ids\": [7, 9]}\n\n{\"timestamp\": 6, \"hash_ids\": [7, 8]}\n";
        let trace = read_str(Format::Mooncake, lines).unwrap();
        assert_eq!(
            (trace.block_tokens, trace.unique_blocks(), trace.touches()),
            (512, 3, 4)
        );
        assert_eq!(
            trace.requests[1],
            Request {
                at_ms: 6,
                blocks: vec![0, 2]
            }
        );
        let ours = format!("{{\"ultrakv_trace\": 1, \"block_tokens\": 16}}\n{lines}");
        let trace = read_str(Format::Ours, &ours).unwrap();
        assert_eq!((trace.block_tokens, trace.requests.len()), (16, 2));
        let trace = read_str(Format::CacheSimCsv, "time,id,size\n1,5,1\n2.5,5,1\n3,6,1\n").unwrap();
        assert_eq!((trace.unique_blocks(), trace.requests[1].at_ms), (2, 2_500));
    }

    #[test]
    fn columns_are_found_by_their_names() {
        let rows = "1,7,2a,512,40\n1,7,2a,512,41\n1,8,28,512,40\n";
        for header in [
            "version,time,op,size,lbn",
            "\u{feff}# version, \"Timestamp\", key, size, obj_id",
        ] {
            let trace = read_str(Format::CacheSimCsv, &format!("{header}\n{rows}")).unwrap();
            let blocks = trace.requests.iter().flat_map(|request| &request.blocks);
            assert_eq!(Vec::from_iter(blocks), [&0, &1, &0], "{header}");
            assert_eq!(trace.requests[2].at_ms, 8_000);
        }
        let error = read_str(Format::CacheSimCsv, "time,what\n1,2\n").unwrap_err();
        assert!(error.to_string().contains("named obj_id"), "{error}");
    }

    #[test]
    fn encodings_and_line_ends_do_not_change_a_trace() {
        let json =
            "{\"ultrakv_trace\": 1, \"block_tokens\": 4}\n{\"timestamp\": 5, \"hash_ids\": [7]}\n";
        for (format, text) in [
            (Format::Ours, json),
            (Format::CacheSimCsv, "time,id\n1,a\n2,a\n"),
        ] {
            let clean = read_str(format, text).unwrap();
            for end in ["\r", "\r\n", "\n \n"] {
                let text = format!("\u{feff}\n{text}").replace('\n', end);
                let utf16 =
                    |bytes: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(bytes));
                for saved in [
                    utf16(u16::to_le_bytes),
                    utf16(u16::to_be_bytes),
                    text.clone().into(),
                ] {
                    assert_eq!(read("test", format, saved.as_slice()).unwrap(), clean);
                }
            }
        }
    }

    #[test]
    fn errors_have_a_code_and_a_line() {
        let code = |format, text| read_str(format, text).unwrap_err();
        let error = code(
            Format::Mooncake,
            "{\"timestamp\": 1, \"hash_ids\": [1]}\n{\"timestamp\"\n",
        );
        assert_eq!(
            (error.code(), error.to_string().starts_with("line 2")),
            ("trace_malformed", true)
        );
        let two =
            "{\"timestamp\": 1, \"hash_ids\": [1, 3]}\n{\"timestamp\": 1, \"hash_ids\": [2, 3]}\n";
        assert_eq!(code(Format::Mooncake, two).code(), "trace_not_chained");
        assert_eq!(code(Format::CacheSimCsv, "time,id\n").code(), "trace_empty");
        // Without a header the first request would be lost.
        assert_eq!(
            code(Format::CacheSimCsv, "1,5,1\n2,5,1\n").code(),
            "trace_malformed"
        );
        assert_eq!(
            code(Format::CacheSimCsv, "time,id\n-1,4\n").code(),
            "trace_malformed"
        );
        assert_eq!(
            code(
                Format::Ours,
                "{\"ultrakv_trace\": 2, \"block_tokens\": 1}\n"
            )
            .code(),
            "trace_malformed"
        );
    }
}
