//! The PPTX writer. Titles, text and notes are placeholders of a master with three layouts, so a deck can be restyled as a whole.
//!
//! # Source
//! ECMA-376, part 1 (PresentationML and DrawingML).

mod arrange;
mod numbering;
mod slide;

use super::block::{flat_text, plain};
use super::document::Document;
use super::error::ExportError;
use super::markup::Markup;
use super::package::{DRAWING, OFFICE, Package, Relations};
use super::typeset::font::Fonts;
use super::{PAGES_MAX, slides};
use slide::SlideWriter;

const MAIN: &str = "ppt/presentation.xml";
const NAMESPACES: [(&str, &str); 3] = [
    ("xmlns:a", DRAWING),
    ("xmlns:r", OFFICE),
    (
        "xmlns:p",
        "http://schemas.openxmlformats.org/presentationml/2006/main",
    ),
];
/// The layouts, in the order in which the master lists them.
const LAYOUTS: [&str; 3] = [
    include_str!("pptx/parts/layout-opening.xml"),
    include_str!("pptx/parts/layout-content.xml"),
    include_str!("pptx/parts/layout-title.xml"),
];
const TITLE_CHARACTERS_MAX: usize = 200;
const NOTES_MASTER: &str = "notesMasters/notesMaster1.xml";

pub(crate) fn write(document: &Document) -> Result<Vec<u8>, ExportError> {
    let fonts = Fonts::load()?;
    let (opening, others) = slides::of(document);
    let mut written = vec![(
        SlideWriter::new(document).opening(&opening),
        opening.notes(),
    )];
    for slide in &others {
        let mut notes = slide.notes();
        for shapes in arrange::pages(slide.blocks, document, &fonts) {
            if written.len() == PAGES_MAX {
                return Err(ExportError::TooManyPages { max: PAGES_MAX });
            }
            let page = SlideWriter::new(document).content(&slide.title, &shapes, written.len() + 1);
            written.push((page, std::mem::take(&mut notes)));
        }
    }
    let mut package = Package::new(document, MAIN);
    let count = written.len();
    add_masters(&mut package, document);
    for (number, ((xml, mut relations), notes)) in (1..).zip(written) {
        let name = slide_name(number);
        let notes_name = format!("notesSlides/notesSlide{number}.xml");
        if !notes.is_empty() {
            relations.add("notesSlide", &format!("../{notes_name}"));
            let xml = SlideWriter::new(document).notes(&notes);
            package.add(
                &format!("ppt/{notes_name}"),
                "presentationml.notesSlide",
                xml,
            );
            package.relate(references(&[
                ("notesMaster", NOTES_MASTER),
                ("slide", &name),
            ]));
        }
        package.add(&format!("ppt/{name}"), "presentationml.slide", xml);
        package.relate(relations);
    }
    add_presentation(&mut package, count);
    package.add_pictures("ppt/media", document);
    package.finish("pptx")
}

/// The text of the slides and their notes.
pub(super) fn shown_text(document: &Document) -> Option<String> {
    let fonts = Fonts::load().ok()?;
    let (opening, others) = slides::of(document);
    let mut lines = vec![plain(&opening.title), flat_text(opening.blocks)];
    lines.extend(opening.notes());
    for slide in &others {
        lines.push(plain(&slide.title));
        let pages = arrange::pages(slide.blocks, document, &fonts);
        lines.extend(pages.iter().flatten().flat_map(arrange::Shape::lines));
        lines.extend(slide.notes());
    }
    Some(lines.join("\n"))
}

/// The number of slides with a title or a table row that no slide has space for.
pub(crate) fn overfull_slides(document: &Document) -> usize {
    let Ok(fonts) = Fonts::load() else { return 0 };
    let is_overfull = |slide: &&slides::Slide<'_>| {
        let mut shapes = arrange::pages(slide.blocks, document, &fonts)
            .into_iter()
            .flatten();
        plain(&slide.title).chars().count() > TITLE_CHARACTERS_MAX
            || shapes.any(|it| it.is_overfull())
    };
    slides::of(document).1.iter().filter(is_overfull).count()
}

fn slide_name(number: usize) -> String {
    format!("slides/slide{number}.xml")
}

fn layout_name(number: usize) -> String {
    format!("slideLayouts/slideLayout{number}.xml")
}

/// References to parts in other subfolders of `ppt`.
fn references(targets: &[(&str, &str)]) -> Relations {
    let mut relations = Relations::new();
    for (kind, target) in targets {
        relations.add(kind, &format!("../{target}"));
    }
    relations
}

fn add_masters(package: &mut Package, document: &Document) {
    const MASTER: &str = "slideMasters/slideMaster1.xml";
    let mut of_master = Relations::new();
    for (number, layout) in (1..).zip(LAYOUTS) {
        of_master.add("slideLayout", &format!("../{}", layout_name(number)));
        package.add(
            &format!("ppt/{}", layout_name(number)),
            "presentationml.slideLayout",
            layout,
        );
        package.relate(references(&[("slideMaster", MASTER)]));
    }
    of_master.add("theme", "../theme/theme1.xml");
    let master = include_str!("pptx/parts/master.xml");
    package.add(
        &format!("ppt/{MASTER}"),
        "presentationml.slideMaster",
        master,
    );
    package.relate(of_master);
    let notes_master = include_str!("pptx/parts/notes-master.xml");
    package.add(
        &format!("ppt/{NOTES_MASTER}"),
        "presentationml.notesMaster",
        notes_master,
    );
    package.relate(references(&[("theme", "theme/theme2.xml")]));
    let styles = include_str!("pptx/parts/table-styles.xml");
    package.add("ppt/tableStyles.xml", "presentationml.tableStyles", styles);
    let theme = include_str!("pptx/parts/theme.xml").replace("{colour}", &document.colour.hex());
    // Two masters may not share a theme.
    for name in ["ppt/theme/theme1.xml", "ppt/theme/theme2.xml"] {
        package.add(name, "theme", theme.as_str());
    }
}

fn add_presentation(package: &mut Package, slides: usize) {
    let mut xml = Markup::new();
    let mut relations = Relations::new();
    xml.open("p:presentation", &NAMESPACES);
    let master = relations.add("slideMaster", "slideMasters/slideMaster1.xml");
    xml.within("p:sldMasterIdLst", &[], |xml| {
        xml.empty("p:sldMasterId", &[("id", "2147483648"), ("r:id", &master)]);
    });
    relations.add("tableStyles", "tableStyles.xml");
    let notes = relations.add("notesMaster", NOTES_MASTER);
    xml.within("p:notesMasterIdLst", &[], |xml| {
        xml.empty("p:notesMasterId", &[("r:id", &notes)])
    });
    xml.within("p:sldIdLst", &[], |xml| {
        for number in 1..=slides {
            let id = relations.add("slide", &slide_name(number));
            xml.empty(
                "p:sldId",
                &[("id", &(255 + number).to_string()), ("r:id", &id)],
            );
        }
    });
    xml.fixed(r#"<p:sldSz cx="12192000" cy="6858000"/><p:notesSz cx="6858000" cy="9144000"/>"#);
    relations.add("theme", "theme/theme1.xml");
    package.add(MAIN, "presentationml.presentation.main", xml.finish());
    package.relate(relations);
}
