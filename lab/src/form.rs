//! The output format options for results and charts.

use std::path::PathBuf;

use clap::ValueEnum;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Form {
    /// A human-readable table.
    #[default]
    Table,
    /// One JSON object.
    Json,
}

/// Parses a chart's file name. Extensions other than `.svg` are refused, because viewers could not open such a file.
pub(crate) fn svg_file(typed: &str) -> Result<PathBuf, &'static str> {
    let path = PathBuf::from(typed);
    match path.extension() {
        Some(ending) if !ending.eq_ignore_ascii_case("svg") => {
            Err("charts are SVG: use a file name that ends in .svg")
        }
        _ => Ok(path),
    }
}
