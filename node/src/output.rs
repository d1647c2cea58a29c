//! Command output: data goes to stdout and everything else to stderr, without styling unless the stream is a terminal.

use std::io::{self, IsTerminal as _, Write as _};

use comfy_table::presets::{NOTHING, UTF8_BORDERS_ONLY};
use comfy_table::{CellAlignment, Table};
use serde::Serialize;

use crate::args::Output;
use crate::exit::{Failure, Status};

/// Writes a line of a command's output to stdout.
pub(crate) fn data(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| {
        if text.ends_with('\n') {
            Ok(())
        } else {
            out.write_all(b"\n")
        }
    });
    match written.and_then(|()| out.flush()) {
        // A closed pipe, as in `ultrakv stats | head -1`, is not a failure.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            Status::Failed,
            format!("cannot write to stdout: {error}"),
        )),
        _ => Ok(()),
    }
}

/// Writes a value as one JSON object.
pub(crate) fn json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|error| Failure::new(Status::Failed, format!("cannot write JSON: {error}")))?;
    data(&text)
}

/// Writes a value as one YAML document.
fn yaml(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_saphyr::to_string(value)
        .map_err(|error| Failure::new(Status::Failed, format!("cannot write YAML: {error}")))?;
    data(&text)
}

/// Writes a result in the requested format: `value` as JSON or YAML, or a table by calling `print_table`.
pub(crate) fn result(
    format: Output,
    value: &impl Serialize,
    print_table: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    match format {
        Output::Table => print_table(),
        Output::Json => json(value),
        Output::Yaml => yaml(value),
    }
}

/// Writes a line to stderr. A write error cannot be reported and is ignored.
pub(crate) fn message(text: &str) {
    let mut err = io::stderr().lock();
    let _ = writeln!(err, "{text}");
}

/// Writes a table of numbers: all columns but the first are right-aligned.
pub(crate) fn print_number_table(header: &[&str], rows: &[Vec<String>]) -> Result<(), Failure> {
    print_records(header, rows, 1)
}

/// Writes a table of text: all columns are left-aligned.
pub(crate) fn print_text_table(rows: &[Vec<String>]) -> Result<(), Failure> {
    print_records(&[], rows, usize::MAX)
}

/// Writes a table, with borders on a terminal and without them in a pipe. The first `text_columns` columns are left-aligned, the
/// others right-aligned.
pub(crate) fn print_records(
    header: &[&str],
    rows: &[Vec<String>],
    text_columns: usize,
) -> Result<(), Failure> {
    let mut table = Table::new();
    table.load_style(if io::stdout().is_terminal() {
        UTF8_BORDERS_ONLY
    } else {
        NOTHING
    });
    if !header.is_empty() {
        table.set_header(header);
    }
    table.add_rows(rows);
    for column in table.column_iter_mut().skip(text_columns) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    // Without a frame the padding of the last column would be invisible text.
    data(&table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::{JobId, JobKind, JobReport, JobState, NodeId};

    /// An id of digits alone must not come back as a number.
    #[test]
    fn yaml_output_round_trips() {
        let job = JobReport {
            id: JobId(3),
            kind: JobKind::Drain,
            node_id: Some(NodeId::from_u128(7)),
            leave: true,
            state: JobState::Running,
            reason: "yes: # \"no\"\nnull".to_owned(),
            done: 0,
            total: 16_384,
            throttle_bytes_per_second: None,
            created_unix_ms: 1_700_000_000_000,
        };
        let text = serde_saphyr::to_string(&job).expect("YAML");
        let read: JobReport = serde_saphyr::from_str(&text).expect("the same");
        assert_eq!(read, job, "{text}");
        let value: serde_json::Value = serde_saphyr::from_str(&text).expect("plain data");
        assert_eq!(
            value["node_id"], "00000000000000000000000000000007",
            "{text}"
        );
    }
}
