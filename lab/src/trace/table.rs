//! CSV traces as programs and spreadsheets write them. The header is the first row that names a time and an object column, and it
//! decides the separator. A value that could mean two things is an error.

use std::collections::BTreeMap;
use std::io::BufRead;

use chrono::{FixedOffset, NaiveDate, NaiveTime};
use csv::{ByteRecord, Reader, ReaderBuilder, Terminator};
use ultrakv_base::to_usize;

use super::read::{LINE_BYTES_MAX, Lines, TraceError, excerpt, malformed, millis};
use super::{Request, Trace};

/// The accepted names of a CSV trace's time column, in order of preference; libCacheSim's own comes first.
const TIME_NAMES: [&str; 3] = ["time", "timestamp", "clock_time"];
const ID_NAMES: [&str; 7] = ["obj_id", "id", "object", "key", "lbn", "lba", "object_id"];
const SEPARATORS: [u8; 4] = *b",;\t|";
/// The most rows, such as titles, above the header.
const TITLE_ROWS_MAX: usize = 100;
/// The accepted date formats in a CSV trace: only those in which day and month cannot be confused.
const DATE_FORMATS: [&str; 4] = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d %B %Y"];

/// The separator and column positions found in the header.
struct Columns {
    separator: u8,
    count: usize,
    time: usize,
    id: usize,
}

/// Adds a request for each row. Every object is a block without a parent.
pub(super) fn read(mut lines: Lines<impl BufRead>, trace: &mut Trace) -> Result<(), TraceError> {
    let columns = Columns::find(&mut lines)?;
    let mut rows = reader(columns.separator, lines.from.take(LINE_BYTES_MAX));
    let mut row = ByteRecord::new();
    let mut blocks = BTreeMap::new();
    let mut unclosed_quote = None;
    loop {
        rows.get_mut().set_limit(LINE_BYTES_MAX);
        let read = rows.read_byte_record(&mut row);
        // The reader's position is past the row's line end; at the end of an unclosed quote, that is inside the row.
        let ends = to_usize(rows.position().line());
        let inside = row.as_slice().iter().filter(|byte| **byte == b'\n').count();
        let is_open = row
            .iter()
            .next_back()
            .is_some_and(|cell| cell.ends_with(b"\n"));
        let line = lines
            .number
            .saturating_add(ends)
            .saturating_sub(inside + usize::from(!is_open));
        if !read.map_err(|error| TraceError::Io {
            line,
            source: error.into(),
        })? {
            return unclosed_quote
                .map_or(Ok(()), |line| Err(malformed(line, "a quote is not closed")));
        }
        if rows.get_ref().limit() == 0 {
            return Err(malformed(
                line,
                format!("longer than {LINE_BYTES_MAX} bytes, or a quote is not closed"),
            ));
        }
        unclosed_quote = is_open.then_some(line);
        if !row.iter().all(|cell| trimmed(cell).is_empty()) {
            let (at_ms, id) = columns.read(&row).map_err(|what| malformed(line, what))?;
            let block = *blocks
                .entry(id.to_vec())
                .or_insert_with(|| trace.add_block());
            trace.requests.push(Request {
                at_ms,
                blocks: vec![block],
            });
        }
    }
}

fn reader<R: std::io::Read>(separator: u8, from: R) -> Reader<R> {
    let mut builder = ReaderBuilder::new();
    builder
        .delimiter(separator)
        .terminator(Terminator::Any(b'\n'));
    builder.has_headers(false).flexible(true).from_reader(from)
}

impl Columns {
    /// Reads up to and including the header.
    fn find(lines: &mut Lines<impl BufRead>) -> Result<Self, TraceError> {
        // The error for the row that most resembles a header, naming the column that it lacks.
        let mut nearest: Option<(bool, TraceError)> = None;
        for _ in 0..=TITLE_ROWS_MAX {
            let Some(row) = lines.next_filled()? else {
                break;
            };
            for separator in SEPARATORS {
                let cells = reader(separator, row.as_bytes()).into_records().next();
                let cells = cells.and_then(Result::ok).unwrap_or_default();
                let column = |names: &[&str]| {
                    let of = |name: &&str| {
                        cells
                            .iter()
                            .position(|cell| letters(cell).eq(letters(name)))
                    };
                    names.iter().find_map(of)
                };
                let (names, is_near) = match (column(&TIME_NAMES), column(&ID_NAMES)) {
                    (Some(time), Some(id)) => {
                        return Ok(Self {
                            separator,
                            count: cells.len(),
                            time,
                            id,
                        });
                    }
                    (Some(_), None) => (ID_NAMES.as_slice(), true),
                    (None, id) => (TIME_NAMES.as_slice(), id.is_some()),
                };
                if nearest
                    .as_ref()
                    .is_none_or(|(was_near, _)| is_near && !was_near)
                {
                    let what = format!(
                        "no column is named {} in {}",
                        names.join(" or "),
                        excerpt(&row)
                    );
                    nearest = Some((is_near, malformed(lines.number, what)));
                }
            }
        }
        Err(nearest.map_or(TraceError::Empty, |(_, error)| error))
    }

    /// Returns a row's time in milliseconds, and its object id.
    fn read<'r>(&self, row: &'r ByteRecord) -> Result<(u64, &'r [u8]), String> {
        if row
            .iter()
            .skip(self.count)
            .any(|cell| !trimmed(cell).is_empty())
        {
            return Err(format!(
                "has {} values, but the header has {}; put a value that contains the separator in quotes, with no space before them",
                row.len(),
                self.count
            ));
        }
        let cell = |column: usize| row.get(column).map(trimmed).unwrap_or_default();
        let wrong = |column: usize, why: &str| {
            let value = excerpt(&String::from_utf8_lossy(cell(column)));
            format!("column {} is {value}, {why}", column + 1)
        };
        let time = String::from_utf8_lossy(cell(self.time));
        let at_ms = seconds(&time, self.separator).and_then(|seconds| millis(seconds * 1_000.0));
        let at_ms = at_ms.or_else(|| date_ms(&time)).ok_or_else(|| {
            wrong(self.time, "but a time is a number of seconds, such as 1234.5, or a date, such as 2024-01-31 18:17:03")
        })?;
        Ok((
            at_ms,
            object(cell(self.id)).map_err(|why| wrong(self.id, why))?,
        ))
    }
}

/// Normalizes a column name to its lower-case letters and digits, which also drops the `#` that libCacheSim puts before the header.
fn letters(name: &str) -> impl Iterator<Item = char> {
    name.chars()
        .filter(|c| c.is_alphanumeric())
        .map(|c| c.to_ascii_lowercase())
}

/// A cell without spaces around it, and without the quotes that the reader keeps after a space.
fn trimmed(cell: &[u8]) -> &[u8] {
    match cell.trim_ascii() {
        [b'"', inner @ .., b'"'] => inner,
        other => other,
    }
}

/// Normalizes a cell's object id, so that `7`, `007` and `7.0` are one object. Refuses an empty id, and one in exponent notation.
fn object(cell: &[u8]) -> Result<&[u8], &'static str> {
    let text = str::from_utf8(cell).unwrap_or_default();
    let whole = text.trim_suffix(".0");
    if cell.is_empty() {
        Err("but every row must name an object")
    } else if text.contains('.') && text.contains(['e', 'E']) && text.parse::<f64>().is_ok() {
        Err("an id that a spreadsheet may have rounded; export the column as text")
    } else if !whole.is_empty() && whole.bytes().all(|byte| byte.is_ascii_digit()) {
        Ok(whole.trim_start_matches('0').as_bytes())
    } else {
        Ok(cell)
    }
}

/// Parses a time in seconds. A decimal comma is accepted unless it could separate thousands, as in `1,234`.
fn seconds(text: &str, separator: u8) -> Option<f64> {
    match text.split_once(',') {
        None => text.parse().ok(),
        Some((whole, part))
            if part.len() == 3 && (separator == b',' || (whole.len() <= 3 && whole != "0")) =>
        {
            None
        }
        Some((whole, part)) => format!("{whole}.{part}").parse().ok(),
    }
}

/// Milliseconds since 1970 of a date with an optional time and offset. Without an offset it is UTC.
fn date_ms(text: &str) -> Option<u64> {
    let date = |format: &&str| NaiveDate::parse_and_remainder(text, format).ok();
    let (date, rest) = DATE_FORMATS.iter().find_map(date)?;
    let (time, zone) = match rest.trim_start_matches(['T', ' ']) {
        "" => (NaiveTime::MIN, ""),
        rest => ["%H:%M:%S%.f", "%H:%M"]
            .iter()
            .find_map(|format| NaiveTime::parse_and_remainder(rest, format).ok())?,
    };
    let offset: FixedOffset = match zone.trim() {
        "" | "Z" | "UTC" => FixedOffset::east_opt(0)?,
        zone => zone.parse().ok()?,
    };
    let time = date.and_time(time).and_local_timezone(offset).single()?;
    u64::try_from(time.timestamp_millis()).ok()
}

#[cfg(test)]
mod tests {
    use crate::trace::{Format, read};

    /// The time and block of each request, or the error.
    fn rows(text: &str) -> Result<Vec<(u64, u32)>, String> {
        let trace = read("test", Format::CacheSimCsv, text.as_bytes())
            .map_err(|error| error.to_string())?;
        Ok(trace
            .requests
            .iter()
            .map(|request| (request.at_ms, request.blocks[0]))
            .collect())
    }

    #[test]
    fn exported_tables_give_the_clean_result() {
        for text in [
            "time,size,obj_id\n1,\"2,048\",5\n2.5,\"2,048\",6\n3,\"two\nlines\",5",
            "sep=;\nTime;Obj ID\n1;5\n2,5;6\n3;005\n;\n",
            "Cache log, March\n\nkey\ttime\t\nana\t1\t\n\t\t\nluis\t2.5\t\n ana \t3\t\n",
            "\"time\"|\"id\"\n\"1\"|\"a|b\"\n\"2.5\"|\"a|c\"\n\"3\"|\"a|b\"\n",
            "time, id\n1, \"0\"\n2.5, 10\n3e0, 0.0\n",
        ] {
            assert_eq!(
                rows(text),
                Ok(vec![(1_000, 0), (2_500, 1), (3_000, 0)]),
                "{text}"
            );
        }
    }

    #[test]
    fn dates_are_times() {
        for (date, after_midnight_ms) in [
            ("2024-01-31", 0),
            ("2024-01-31 00:01:02.2500000", 62_250),
            ("2024-01-31T00:01:02Z", 62_000),
            ("2024-01-31T02:01:02+02:00", 62_000),
            ("2024/01/31 00:01", 60_000),
            ("31.01.2024 00:01:02", 62_000),
            ("31 Jan 2024 00:01:02", 62_000),
        ] {
            let expected = vec![(1_706_659_200_000 + after_midnight_ms, 0)];
            assert_eq!(
                rows(&format!("time,id\n{date},5\n")),
                Ok(expected),
                "{date}"
            );
        }
    }

    #[test]
    fn ambiguous_or_missing_values_are_reported_with_their_line() {
        for (text, cause) in [
            (
                "title\ntime,id\r\n1,5\r\n\r\n01/02/2024,5",
                "line 5: column 1 is `01/02/2024`",
            ),
            ("time;id\n1,234;5\n", "line 2: column 1 is `1,234`"),
            ("time,id\n1,5\nTotal,1\n", "line 3: column 1 is `Total`"),
            ("time,id\n1,\n", "line 2: column 2 is ``"),
            ("time,id\n1,1.23457E+11\n", "may have rounded"),
            (
                "time,size,id\n1,2,048,5\n",
                "line 2: has 4 values, but the header has 3",
            ),
            (
                "time,id,note\n1,5,\"open\n2,6,x\n",
                "line 2: a quote is not closed",
            ),
            (
                "title\nTIMESTAMP;Tokens\n1;2\n",
                "line 2: no column is named obj_id",
            ),
            ("t\0i\0m\0e\0", "UTF-16 without a byte order mark"),
        ] {
            let error = rows(text).unwrap_err();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
    }
}
