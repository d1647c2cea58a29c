//! Finds what a document loses in a format. Lost figures and characters fail the export, and other losses are warnings.

use super::block::{Block, flat_text, walk};
use super::document::Document;
use super::{ExportError, FileFormat, Format, figures, pdf, pptx, slides, xlsx};
use crate::analysis::OutputLanguage;

/// The maximum number of missing characters that an error lists.
const NAMED_MAX: usize = 8;
/// The maximum number of changed figures that an error lists.
const FIGURES_MAX: usize = 12;

pub(super) fn check(document: &Document, format: FileFormat) -> Result<(), ExportError> {
    if let Some(characters) = missing_characters(document, format) {
        return Err(ExportError::Unwritable { characters });
    }
    let changed = changed_figures(document, format);
    changed.map_or(Ok(()), |figures| {
        Err(ExportError::FiguresChanged { figures })
    })
}

/// Returns one warning for each kind of content that the format drops or shows differently. Each ends with a count or a list of the
/// affected items.
#[must_use]
pub fn warnings(document: &Document, format: Format, language: OutputLanguage) -> Vec<String> {
    of(document, format.into(), language)
}

pub(super) fn of(document: &Document, format: FileFormat, language: OutputLanguage) -> Vec<String> {
    let losses = of_format(document, format)
        .into_iter()
        .chain(of_parser(document));
    let messages = losses.filter_map(|(detail, english, spanish)| {
        let text = match language {
            OutputLanguage::English => english,
            OutputLanguage::Spanish => spanish,
        };
        Some(format!("{text} ({}).", detail?))
    });
    messages.collect()
}

/// How much of one kind is lost, if anything, and the warning in English and in Spanish.
type Loss = (Option<String>, &'static str, &'static str);

fn count(count: usize) -> Option<String> {
    (count > 0).then(|| count.to_string())
}

fn of_format(document: &Document, format: FileFormat) -> [Loss; 7] {
    let is_plain = format == Format::Txt.into() || format == FileFormat::Xlsx;
    [
        (
            count(document.pictures.uses).filter(|_| is_plain),
            "The format has no pictures; only their descriptions remain",
            "El formato no admite imágenes; solo quedan sus descripciones",
        ),
        (
            count(document.pictures.turned).filter(|_| !is_plain && format != Format::Html.into()),
            "Photographs with an Exif orientation may not be upright; save them upright first",
            "Las fotografías con orientación Exif pueden salir giradas; guárdelas antes derechas",
        ),
        (
            (format == FileFormat::Pptx)
                .then(|| pptx::overfull_slides(document))
                .and_then(count),
            "Titles and table rows that are too long run off their slides",
            "Los títulos y las filas demasiado largos se salen de sus diapositivas",
        ),
        (
            count(hidden_notes(document, format)),
            "Speaker notes are left out; PPTX and HTML keep them",
            "Las notas del orador se omiten; PPTX y HTML las conservan",
        ),
        (
            (format == FileFormat::Xlsx && !has_table(document)).then(|| "XLSX".to_owned()),
            "The document has no table, so its one sheet has only text",
            "El documento no tiene tablas, así que su única hoja solo tiene texto",
        ),
        (
            ambiguous_cells(document, format),
            "Ambiguous numbers and dates stay text; give a language with its region, such as es-MX, and years of four digits",
            "Los números y las fechas ambiguos quedan como texto; indique un idioma con su región, como es-MX, y años de cuatro cifras",
        ),
        (
            dropped_metadata(document, format),
            "Metadata that the format has no place for is left out",
            "Los metadatos que el formato no admite se omiten",
        ),
    ]
}

fn of_parser(document: &Document) -> [Loss; 6] {
    let stats = &document.parse_stats;
    [
        (
            count(stats.pictures),
            "Pictures that are not PNG or JPEG in a data: address, or exceed the limits, are left out; only their descriptions remain",
            "Las imágenes que no son PNG o JPEG en una dirección data:, o superan los límites, se omiten; solo quedan sus descripciones",
        ),
        (
            count(stats.footnotes),
            "Footnotes become ordinary text",
            "Las notas al pie pasan a ser texto normal",
        ),
        (
            count(stats.html),
            "Raw HTML is shown as text",
            "El HTML se muestra como texto",
        ),
        (
            count(stats.links_dropped),
            "Links around pictures, and those that are not valid http, https or mailto addresses, lose their target",
            "Los enlaces de las imágenes, y los que no son direcciones http, https o mailto válidas, pierden su destino",
        ),
        (
            count(stats.link_titles),
            "Link titles are left out",
            "Los títulos de los enlaces se omiten",
        ),
        (
            count(stats.flattened),
            "Lists and quotations that are nested too deeply are flattened",
            "Las listas y citas demasiado anidadas se aplanan",
        ),
    ]
}

/// The figures of the source that a reader of the format does not see as they were written.
fn changed_figures(document: &Document, format: FileFormat) -> Option<String> {
    let headings = document.sections.iter().map(|it| it.heading.as_str());
    let mut written = Vec::new();
    for line in std::iter::once(document.printed_title()).chain(headings) {
        written.extend(figures::of(line));
    }
    written.extend_from_slice(&document.parse_stats.figures);
    let shown = figures::of_shown(&shown_text(document, format)?);
    let changed = figures::missing(&written, &shown);
    let named = changed.iter().take(FIGURES_MAX);
    let named = named.map(|figure| format!("{figure:.40}"));
    let others = count(changed.len().saturating_sub(FIGURES_MAX));
    listed(named.chain(others.map(|others| format!("… +{others}"))))
}

/// The title and content as a format lays them out; `None` if it cannot, which is an error of its writer.
fn shown_text(document: &Document, format: FileFormat) -> Option<String> {
    let mut lines = vec![document.printed_title().to_owned()];
    match format {
        FileFormat::Xlsx => return xlsx::shown_text(document),
        FileFormat::Pptx => return pptx::shown_text(document),
        // Slides in a PDF leave out the speaker's notes, which are not for their reader.
        FileFormat::Text(_) => {
            for section in &document.sections {
                lines.extend([section.heading.clone(), flat_text(&section.blocks)]);
            }
        }
    }
    Some(lines.join("\n"))
}

/// Their number, and the first of them.
fn ambiguous_cells(document: &Document, format: FileFormat) -> Option<String> {
    let cells = (format == FileFormat::Xlsx).then(|| xlsx::ambiguous_cells(document))?;
    let more = if cells.len() > 1 { " …" } else { "" };
    Some(format!("{}: {:.40}{more}", cells.len(), cells.first()?))
}

fn hidden_notes(document: &Document, format: FileFormat) -> usize {
    if format != Format::Pdf.into() || !document.is_presentation() {
        return 0;
    }
    let (opening, others) = slides::of(document);
    let all = others.iter().chain([&opening]);
    all.filter(|slide| !slide.notes.is_empty()).count()
}

fn has_table(document: &Document) -> bool {
    let mut found = false;
    for section in &document.sections {
        walk(&section.blocks, &mut |it| {
            found |= matches!(it, Block::Table(_))
        });
    }
    found
}

fn missing_characters(document: &Document, format: FileFormat) -> Option<String> {
    let missing = (format == Format::Pdf.into()).then(|| pdf::missing_characters(document))?;
    let named = missing.iter().take(NAMED_MAX);
    let named = named.map(|letter| format!("{letter} U+{:04X}", u32::from(*letter)));
    listed(named.chain((missing.len() > NAMED_MAX).then(|| "…".to_owned())))
}

fn dropped_metadata(document: &Document, format: FileFormat) -> Option<String> {
    let kept: &[&str] = match format {
        FileFormat::Text(Format::Json | Format::Xml) => return None,
        FileFormat::Text(Format::Markdown | Format::Txt) => &["author"],
        _ => &["author", "subject", "keywords"],
    };
    let names = document.metadata.keys();
    listed(names.filter(|name| !kept.contains(&name.as_str())).cloned())
}

fn listed(items: impl Iterator<Item = String>) -> Option<String> {
    Some(Vec::from_iter(items).join(", ")).filter(|list| !list.is_empty())
}
