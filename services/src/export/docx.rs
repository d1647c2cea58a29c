//! The DOCX writer.
//!
//! # Source
//! ECMA-376, part 1 (WordprocessingML).

mod body;
mod styles;

use super::document::Document;
use super::error::ExportError;
use super::package::Package;
use body::Body;

const WORDPROCESSING_NS: &str = "http://schemas.openxmlformats.org/wordprocessingml/2006/main";
const MAIN: &str = "word/document.xml";

pub(crate) fn write(document: &Document) -> Result<Vec<u8>, ExportError> {
    let mut body = Body::of(document)?;
    let mut package = Package::new(document, MAIN);
    for (name, content) in [
        ("styles", styles::styles(document)),
        ("numbering", styles::numbering(&body.lists)),
    ] {
        body.relations.add(name, &format!("{name}.xml"));
        package.add(
            &format!("word/{name}.xml"),
            &format!("wordprocessingml.{name}"),
            content,
        );
    }
    package.add(
        "word/footer1.xml",
        "wordprocessingml.footer",
        styles::footer(document),
    );
    package.add(MAIN, "wordprocessingml.document.main", body.xml.finish());
    package.relate(body.relations);
    package.add_pictures("word/media", document);
    package.finish("docx")
}
