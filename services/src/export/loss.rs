//! Lists what a document loses when it is written in a format.

use super::document::Document;
use super::{Format, pdf};
use crate::analysis::OutputLanguage;

/// The maximum number of missing characters that a warning lists.
const NAMED_MAX: usize = 8;

/// Returns one warning for each kind of content that the format drops or shows differently. Each ends with a count or a list of the
/// affected items.
#[must_use]
pub fn warnings(document: &Document, format: Format, language: OutputLanguage) -> Vec<String> {
    let stats = document.parse_stats;
    let count = |count: usize| (count > 0).then(|| count.to_string());
    let losses = [
        (
            missing_characters(document, format),
            "Characters that the PDF fonts lack are replaced; HTML and DOCX keep them",
            "Los caracteres que faltan en las fuentes del PDF se sustituyen; HTML y DOCX los conservan",
        ),
        (
            count(stats.pictures),
            "Pictures are left out; only their descriptions remain",
            "Las imágenes se omiten; solo quedan sus descripciones",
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
            "Links that are not valid http, https or mailto addresses lose their target",
            "Los enlaces que no son direcciones http, https o mailto válidas pierden su destino",
        ),
        (
            count(stats.link_titles),
            "Link titles are left out",
            "Los títulos de los enlaces se omiten",
        ),
        (
            count(stats.rows_cut),
            "Table rows with more cells than the header lose the extra cells",
            "Las filas con más celdas que el encabezado de su tabla pierden las que sobran",
        ),
        (
            count(stats.flattened),
            "Lists and quotations that are nested too deeply are flattened",
            "Las listas y citas demasiado anidadas se aplanan",
        ),
        (
            count(stats.struck).filter(|_| format == Format::Txt),
            "Struck-through text is shown as ordinary text",
            "El texto tachado se muestra como texto normal",
        ),
        (
            dropped_metadata(document, format),
            "Metadata that the format has no place for is left out",
            "Los metadatos que el formato no admite se omiten",
        ),
    ];
    let messages = losses.into_iter().filter_map(|(detail, english, spanish)| {
        let text = match language {
            OutputLanguage::English => english,
            OutputLanguage::Spanish => spanish,
        };
        Some(format!("{text} ({}).", detail?))
    });
    messages.collect()
}

fn missing_characters(document: &Document, format: Format) -> Option<String> {
    let missing = (format == Format::Pdf).then(|| pdf::missing_characters(document))?;
    let named = missing.iter().take(NAMED_MAX);
    let named = named.map(|letter| format!("{letter} U+{:04X}", u32::from(*letter)));
    listed(named.chain((missing.len() > NAMED_MAX).then(|| "…".to_owned())))
}

fn dropped_metadata(document: &Document, format: Format) -> Option<String> {
    let kept: &[&str] = match format {
        Format::Json | Format::Xml => return None,
        Format::Markdown | Format::Txt => &["author"],
        Format::Pdf | Format::Docx | Format::Html | Format::Rtf => {
            &["author", "subject", "keywords"]
        }
    };
    let names = document.metadata.keys();
    listed(names.filter(|name| !kept.contains(&name.as_str())).cloned())
}

fn listed(items: impl Iterator<Item = String>) -> Option<String> {
    Some(Vec::from_iter(items).join(", ")).filter(|list| !list.is_empty())
}
