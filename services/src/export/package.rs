//! The ZIP package that DOCX, PPTX and XLSX share. Its parts have a fixed order and fixed timestamps, so equal documents give equal
//! bytes.
//!
//! The available crates for these formats pull in image decoders and second copies of `zip` and `quick-xml`, and impose their own
//! numbering and style names.
//!
//! # Source
//! ECMA-376, part 2 (Open Packaging Conventions).

use std::io::{Cursor, Write};

use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use super::document::Document;
use super::error::ExportError;
use super::markup::Markup;

pub(super) const OFFICE: &str =
    "http://schemas.openxmlformats.org/officeDocument/2006/relationships";
pub(super) const DRAWING: &str = "http://schemas.openxmlformats.org/drawingml/2006/main";
const PACKAGE: &str = "http://schemas.openxmlformats.org/package/2006";

pub(super) struct Package {
    types: Markup,
    parts: Vec<(String, Vec<u8>)>,
}

/// The references of one part to others, and to addresses.
pub(super) struct Relations {
    xml: Markup,
    count: usize,
}

impl Relations {
    pub(super) fn new() -> Self {
        let mut xml = Markup::new();
        xml.open(
            "Relationships",
            &[("xmlns", &format!("{PACKAGE}/relationships"))],
        );
        Self { xml, count: 0 }
    }

    /// Adds a reference of a kind such as `image` or `hyperlink`, and returns its id.
    pub(super) fn add(&mut self, kind: &str, target: &str) -> String {
        self.count += 1;
        let id = format!("rId{}", self.count);
        let mode = (kind == "hyperlink").then_some(("TargetMode", "External"));
        let kind = match kind {
            "core-properties" => format!("{PACKAGE}/relationships/metadata/{kind}"),
            _ => format!("{OFFICE}/{kind}"),
        };
        let attributes = [("Id", id.as_str()), ("Type", &kind), ("Target", target)];
        self.xml.empty(
            "Relationship",
            &Vec::from_iter(attributes.into_iter().chain(mode)),
        );
        id
    }
}

impl Package {
    /// A package with the document's properties, whose main part will have this name.
    pub(super) fn new(document: &Document, main: &str) -> Self {
        let mut types = Markup::new();
        types.open("Types", &[("xmlns", &format!("{PACKAGE}/content-types"))]);
        types.fixed(
            "<Default Extension=\"rels\" ContentType=\"application/vnd.openxmlformats-package.relationships+xml\"/>\
             <Default Extension=\"xml\" ContentType=\"application/xml\"/>\
             <Default Extension=\"png\" ContentType=\"image/png\"/><Default Extension=\"jpeg\" ContentType=\"image/jpeg\"/>\
             <Override PartName=\"/docProps/core.xml\" ContentType=\"application/vnd.openxmlformats-package.core-properties+xml\"/>",
        );
        let mut relations = Relations::new();
        relations.add("officeDocument", main);
        relations.add("core-properties", "docProps/core.xml");
        let parts = vec![
            ("_rels/.rels".to_owned(), relations.xml.finish()),
            ("docProps/core.xml".to_owned(), core(document)),
        ];
        Self { types, parts }
    }

    /// Adds a part of a kind such as `presentationml.slide`.
    pub(super) fn add(&mut self, name: &str, kind: &str, content: impl Into<Vec<u8>>) {
        let kind = format!("application/vnd.openxmlformats-officedocument.{kind}+xml");
        self.types.empty(
            "Override",
            &[("PartName", &format!("/{name}")), ("ContentType", &kind)],
        );
        self.parts.push((name.to_owned(), content.into()));
    }

    /// Gives the part that was added last its references.
    pub(super) fn relate(&mut self, relations: Relations) {
        if let Some((folder, file)) = self
            .parts
            .last()
            .and_then(|(name, _)| name.rsplit_once('/'))
        {
            self.parts.push((
                format!("{folder}/_rels/{file}.rels"),
                relations.xml.finish(),
            ));
        }
    }

    pub(super) fn add_pictures(&mut self, folder: &str, document: &Document) {
        for picture in document.pictures.all() {
            self.parts
                .push((format!("{folder}/{}", picture.name), picture.bytes.to_vec()));
        }
    }

    pub(super) fn finish(self, format: &'static str) -> Result<Vec<u8>, ExportError> {
        let write = || {
            let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
            // No timestamp is set, so the `zip` crate writes a fixed date in 1980.
            let options =
                SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
            let types = ("[Content_Types].xml".to_owned(), self.types.finish());
            for (name, content) in std::iter::once(types).chain(self.parts) {
                zip.start_file(name, options)?;
                zip.write_all(&content)?;
            }
            zip.finish().map(Cursor::into_inner)
        };
        write().map_err(|error| ExportError::Writer {
            format,
            reason: error.to_string(),
        })
    }
}

/// A length in points as English Metric Units.
pub(super) fn emu(points: f32) -> String {
    format!("{:.0}", f64::from(points) * 12_700.0)
}

/// Writes the position and size of a shape, given as left, top, width and height.
pub(super) fn transform(xml: &mut Markup, name: &'static str, frame: [f32; 4]) {
    let [x, y, width, height] = frame.map(emu);
    xml.within(name, &[], |xml| {
        xml.empty("a:off", &[("x", &x), ("y", &y)]);
        xml.empty("a:ext", &[("cx", &width), ("cy", &height)]);
    });
}

/// Writes the two elements that show the picture with this reference id in a frame.
pub(super) fn picture(
    xml: &mut Markup,
    [fill, shape]: [&'static str; 2],
    id: &str,
    frame: [f32; 4],
) {
    xml.within(fill, &[], |xml| {
        xml.empty("a:blip", &[("r:embed", id)]);
        xml.fixed("<a:stretch><a:fillRect/></a:stretch>");
    });
    xml.within(shape, &[], |xml| {
        transform(xml, "a:xfrm", frame);
        xml.fixed("<a:prstGeom prst=\"rect\"><a:avLst/></a:prstGeom>");
    });
}

fn core(document: &Document) -> Vec<u8> {
    let mut xml = Markup::new();
    xml.open(
        "cp:coreProperties",
        &[
            ("xmlns:cp", &format!("{PACKAGE}/metadata/core-properties")),
            ("xmlns:dc", "http://purl.org/dc/elements/1.1/"),
            ("xmlns:dcterms", "http://purl.org/dc/terms/"),
            ("xmlns:xsi", "http://www.w3.org/2001/XMLSchema-instance"),
        ],
    );
    xml.leaf("dc:title", &[], &document.title);
    for (name, element) in [
        ("author", "dc:creator"),
        ("subject", "dc:subject"),
        ("keywords", "cp:keywords"),
    ] {
        if let Some(value) = document.metadatum(name) {
            xml.leaf(element, &[], value);
        }
    }
    xml.leaf("dc:language", &[], &document.language);
    if let Some(created) = document.created {
        xml.leaf(
            "dcterms:created",
            &[("xsi:type", "dcterms:W3CDTF")],
            &created.iso(),
        );
    }
    xml.finish()
}
