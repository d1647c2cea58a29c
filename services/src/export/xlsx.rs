//! The XLSX writer: a sheet for each table, and a last one with the other text. It writes no formula, so text stays text.
//!
//! # Source
//! ECMA-376, part 1 (SpreadsheetML).

mod date;
mod identifier;
mod notation;
mod number;

use super::block::{Block, Span, Table, plain, walk_flat};
use super::document::{Document, is_spanish};
use super::error::ExportError;
use super::markup::Markup;
use super::package::{OFFICE, Package, Relations};
use super::text::render_spans;
use identifier::Identifiers;
use notation::{Evidence, Notation, Reading};
use number::Number;

const MAIN: &str = "xl/workbook.xml";
const SPREADSHEET_NS: &str = "http://schemas.openxmlformats.org/spreadsheetml/2006/main";
const TABLES_MAX: usize = 250;
/// Excel's limits on a cell's text and a sheet's name, in UTF-16 units, and on a workbook's own number formats.
const CELL_UNITS_MAX: usize = 32_767;
const NAME_UNITS_MAX: usize = 31;
const FORMATS_MAX: usize = 200;
/// The widest column, in characters. Longer text is wrapped.
const COLUMN_CHARACTERS_MAX: usize = 80;
/// The cell styles that precede those of the number formats: the default, text, and bold text.
const FIXED_STYLES: usize = 3;

enum Cell {
    Text {
        text: String,
        is_bold: bool,
    },
    /// A number or a date, and how it was written.
    Number(Number, String),
}

struct Sheet {
    name: String,
    rows: Vec<Vec<Cell>>,
    is_table: bool,
    /// The cells that stay text because they have two readings.
    ambiguous: Vec<String>,
}

pub(crate) fn write(document: &Document) -> Result<Vec<u8>, ExportError> {
    let mut package = Package::new(document, MAIN);
    let mut relations = Relations::new();
    let mut workbook = Markup::new();
    let mut formats = Vec::new();
    workbook.open(
        "workbook",
        &[("xmlns", SPREADSHEET_NS), ("xmlns:r", OFFICE)],
    );
    workbook.fixed("<bookViews><workbookView/></bookViews>");
    workbook.open("sheets", &[]);
    for (number, sheet) in (1_usize..).zip(sheets(document)?) {
        let file = format!("worksheets/sheet{number}.xml");
        let id = relations.add("worksheet", &file);
        let name = sheet_name(number, &sheet.name);
        workbook.empty(
            "sheet",
            &[
                ("name", &name),
                ("sheetId", &number.to_string()),
                ("r:id", &id),
            ],
        );
        let xml = worksheet(&sheet, document.is_rtl, &mut formats)?;
        package.add(&format!("xl/{file}"), "spreadsheetml.worksheet", xml);
    }
    relations.add("styles", "styles.xml");
    package.add("xl/styles.xml", "spreadsheetml.styles", styles(&formats));
    package.add(MAIN, "spreadsheetml.sheet.main", workbook.finish());
    package.relate(relations);
    package.finish("xlsx")
}

fn sheets(document: &Document) -> Result<Vec<Sheet>, ExportError> {
    let mut tables = Vec::new();
    let mut heading = document.title.clone();
    let mut lines = vec![
        (document.printed_title().to_owned(), true),
        (document.credits(), false),
    ];
    for section in &document.sections {
        if !section.heading.is_empty() {
            heading.clone_from(&section.heading);
            lines.push((heading.clone(), true));
        }
        walk_flat(&section.blocks, &mut |number, block| match block {
            Block::Heading { spans, .. } => {
                heading = plain(spans);
                lines.push((render_spans(spans), true));
            }
            Block::Paragraph { spans } => {
                let text = format!("{number}{}", render_spans(spans));
                lines.extend(text.lines().map(|it| (it.to_owned(), false)));
            }
            Block::Code { text, .. } => lines.extend(text.lines().map(|it| (it.to_owned(), false))),
            Block::Table(table) => {
                tables.push((heading.chars().take(NAME_UNITS_MAX).collect(), table))
            }
            Block::List { .. } | Block::Quote { .. } | Block::Rule => {}
        });
    }
    if tables.len() > TABLES_MAX {
        return Err(over_limit("a workbook", "tables", TABLES_MAX));
    }
    let notation = Notation::of(document);
    let mut sheets = Vec::from_iter(
        tables
            .into_iter()
            .map(|(name, table)| table_sheet(name, table, &notation)),
    );
    lines.push((document.footer.clone(), false));
    lines.retain(|(text, _)| !text.is_empty());
    // The name of a sheet may cut or change a figure of its heading.
    let needs_cell =
        |(text, is_heading): &(String, bool)| !is_heading || text.contains(char::is_numeric);
    if sheets.is_empty() || lines.iter().any(needs_cell) {
        let rows = lines
            .into_iter()
            .map(|(text, is_bold)| vec![Cell::Text { text, is_bold }]);
        sheets.push(Sheet {
            name: if is_spanish(&document.language) {
                "Texto"
            } else {
                "Text"
            }
            .to_owned(),
            rows: rows.collect(),
            is_table: false,
            ambiguous: Vec::new(),
        });
    }
    Ok(sheets)
}

fn table_sheet(name: String, table: &Table, notation: &Notation<'_>) -> Sheet {
    let column = |at| (column_evidence(table, at), Identifiers::of(table, at));
    let columns = Vec::from_iter((0..table.head.len()).map(column));
    let mut sheet = Sheet {
        name,
        rows: Vec::new(),
        is_table: true,
        ambiguous: Vec::new(),
    };
    for (is_head, row) in table.all_rows() {
        let mut cells = Vec::new();
        let label = row.first().map(|cell| plain(cell)).unwrap_or_default();
        let names_identifier = identifier::is_named_by(&label);
        for (spans, (evidence, identifiers)) in row.iter().zip(&columns) {
            let text = render_spans(spans);
            let is_text =
                is_head || !may_be_value(spans) || identifiers.contains(&text, names_identifier);
            let reading = if is_text {
                Reading::Text
            } else {
                notation.read(&text, evidence)
            };
            if matches!(reading, Reading::Ambiguous) {
                sheet.ambiguous.push(text.clone());
            }
            cells.push(match reading {
                Reading::Value(number) => Cell::Number(number, text),
                Reading::Ambiguous | Reading::Text => Cell::Text {
                    text,
                    is_bold: is_head,
                },
            });
        }
        sheet.rows.push(cells);
    }
    sheet
}

/// Code is literal, and an amount that is struck through must not count in a sum.
fn may_be_value(spans: &[Span]) -> bool {
    !spans.iter().any(|span| span.look.code || span.look.strike)
}

fn column_evidence(table: &Table, at: usize) -> Evidence {
    let mut evidence = Evidence::default();
    for row in &table.rows {
        evidence.add(&plain(table.cell(row, at).0));
    }
    evidence
}

/// The text of all cells. A value counts as it was written, since its marks are those of the reader's spreadsheet.
pub(super) fn shown_text(document: &Document) -> Option<String> {
    let sheets = sheets(document).ok()?;
    let cells = sheets.iter().flat_map(|sheet| sheet.rows.iter().flatten());
    let texts = cells.map(|(Cell::Text { text, .. } | Cell::Number(_, text))| text.as_str());
    Some(Vec::from_iter(texts).join("\n"))
}

/// The cells that stay text because they have two readings.
pub(super) fn ambiguous_cells(document: &Document) -> Vec<String> {
    let sheets = sheets(document).unwrap_or_default();
    sheets
        .into_iter()
        .flat_map(|sheet| sheet.ambiguous)
        .collect()
}

/// A name that Excel accepts. Its number makes it unique.
fn sheet_name(number: usize, heading: &str) -> String {
    let name = format!("{number} {heading}");
    let mut units = 0;
    let name = name.replace(['[', ']', ':', '*', '?', '/', '\\', '\'', '\n', '\t'], " ");
    let fitting = name.chars().take_while(|letter| {
        units += letter.len_utf16();
        units <= NAME_UNITS_MAX
    });
    fitting.collect::<String>().trim_end().to_owned()
}

fn worksheet(
    sheet: &Sheet,
    is_rtl: bool,
    formats: &mut Vec<String>,
) -> Result<Vec<u8>, ExportError> {
    let mut xml = Markup::new();
    xml.open("worksheet", &[("xmlns", SPREADSHEET_NS)]);
    xml.open("sheetViews", &[]);
    xml.open(
        "sheetView",
        &[
            ("rightToLeft", if is_rtl { "1" } else { "0" }),
            ("workbookViewId", "0"),
        ],
    );
    if sheet.is_table {
        xml.fixed(r#"<pane ySplit="1" topLeftCell="A2" activePane="bottomLeft" state="frozen"/>"#);
    }
    (0..2).for_each(|_| xml.close());
    xml.open("cols", &[]);
    for column in 0..sheet.rows.first().map_or(1, Vec::len) {
        let lengths = sheet
            .rows
            .iter()
            .filter_map(|row| row.get(column))
            .map(|cell| match cell {
                Cell::Text { text, .. } => text.chars().count(),
                Cell::Number(number, _) => number.characters,
            });
        let width = lengths.max().unwrap_or(0).clamp(6, COLUMN_CHARACTERS_MAX) + 3;
        let at = (column + 1).to_string();
        xml.empty(
            "col",
            &[
                ("min", &at),
                ("max", &at),
                ("width", &width.to_string()),
                ("customWidth", "1"),
            ],
        );
    }
    xml.close();
    xml.open("sheetData", &[]);
    for (number, row) in (1_usize..).zip(&sheet.rows) {
        xml.open(
            "row",
            &[("r", &number.to_string()), ("ht", &height(row).to_string())],
        );
        let columns = ["", "A"]
            .into_iter()
            .flat_map(|first| ('A'..='Z').map(move |last| format!("{first}{last}")));
        for (column, cell) in columns.zip(row) {
            write_cell(&mut xml, &format!("{column}{number}"), cell, formats)?;
        }
        xml.close();
    }
    xml.close();
    xml.fixed(r#"<pageSetup paperSize="9" orientation="landscape"/>"#);
    Ok(xml.finish())
}

/// A row's height in points. LibreOffice does not fit a row to its text when it opens a file.
fn height(row: &[Cell]) -> usize {
    let lines = |cell: &Cell| match cell {
        Cell::Text { text, .. } => text
            .lines()
            .map(|it| it.chars().count().div_ceil(COLUMN_CHARACTERS_MAX))
            .sum(),
        Cell::Number(..) => 1,
    };
    (15 * row.iter().map(lines).max().unwrap_or(1)).clamp(15, 409)
}

fn write_cell(
    xml: &mut Markup,
    address: &str,
    cell: &Cell,
    formats: &mut Vec<String>,
) -> Result<(), ExportError> {
    match cell {
        Cell::Number(Number { value, format, .. }, text) => {
            if !formats.contains(format) && formats.len() < FORMATS_MAX {
                formats.push(format.clone());
            }
            let Some(at) = formats.iter().position(|it| it == format) else {
                // Without its format, a date or a percentage would show as another number.
                return write_text(xml, address, text, false);
            };
            let style = (FIXED_STYLES + at).to_string();
            xml.within("c", &[("r", address), ("s", &style)], |xml| {
                xml.leaf("v", &[], value)
            });
            Ok(())
        }
        Cell::Text { text, .. } if text.is_empty() => Ok(()),
        Cell::Text { text, is_bold } => write_text(xml, address, text, *is_bold),
    }
}

fn write_text(
    xml: &mut Markup,
    address: &str,
    text: &str,
    is_bold: bool,
) -> Result<(), ExportError> {
    if text.encode_utf16().count() > CELL_UNITS_MAX {
        return Err(over_limit(
            "a cell or paragraph of a workbook",
            "characters",
            CELL_UNITS_MAX,
        ));
    }
    let style = if is_bold { "2" } else { "1" };
    xml.open("c", &[("r", address), ("s", style), ("t", "inlineStr")]);
    xml.within("is", &[], |xml| {
        xml.leaf("t", &[("xml:space", "preserve")], &escaped(text))
    });
    xml.close();
    Ok(())
}

/// Escapes what a spreadsheet would read as the code of a character, such as `_x0041_`.
fn escaped(text: &str) -> String {
    let mut parts = text.split("_x");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |escaped, part| {
        let is_code = part
            .get(..4)
            .is_some_and(|it| u16::from_str_radix(it, 16).is_ok())
            && part
                .get(4..)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('_'));
        escaped + if is_code { "_x005F_x" } else { "_x" } + part
    })
}

fn styles(formats: &[String]) -> Vec<u8> {
    // Lower ids are those of the built-in formats.
    let ids = || (164_usize..).map(|id| id.to_string()).zip(formats);
    let mut xml = Markup::new();
    xml.open("styleSheet", &[("xmlns", SPREADSHEET_NS)]);
    if !formats.is_empty() {
        xml.within("numFmts", &[], |xml| {
            ids().for_each(|(id, code)| {
                xml.empty("numFmt", &[("numFmtId", &id), ("formatCode", code)])
            });
        });
    }
    xml.fixed(concat!(
        r#"<fonts><font><sz val="11"/><name val="Calibri"/></font><font><b/><sz val="11"/><name val="Calibri"/></font></fonts>"#,
        r#"<fills><fill><patternFill patternType="none"/></fill><fill><patternFill patternType="gray125"/></fill></fills>"#,
        r#"<borders><border/></borders><cellStyleXfs><xf numFmtId="0" fontId="0"/></cellStyleXfs>"#,
    ));
    xml.open("cellXfs", &[]);
    // With `quotePrefix`, text such as `=1+1` stays text even when its cell is edited.
    xml.fixed(concat!(
        r#"<xf numFmtId="0" fontId="0" xfId="0"/>"#,
        r#"<xf numFmtId="0" fontId="0" xfId="0" quotePrefix="1" applyAlignment="1"><alignment wrapText="1"/></xf>"#,
        r#"<xf numFmtId="0" fontId="1" xfId="0" quotePrefix="1" applyFont="1" applyAlignment="1"><alignment wrapText="1"/></xf>"#,
    ));
    for (id, _) in ids() {
        xml.empty(
            "xf",
            &[
                ("numFmtId", &id),
                ("fontId", "0"),
                ("xfId", "0"),
                ("applyNumberFormat", "1"),
            ],
        );
    }
    xml.close();
    xml.fixed(r#"<cellStyles><cellStyle name="Normal" xfId="0" builtinId="0"/></cellStyles>"#);
    xml.finish()
}

const fn over_limit(field: &'static str, unit: &'static str, max: usize) -> ExportError {
    ExportError::TooLarge { field, unit, max }
}
