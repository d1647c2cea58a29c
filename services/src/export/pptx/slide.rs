//! The XML of one slide, or of its notes.

use super::arrange::{Content, INDENT, LEFT, Mark, Paragraph, Shape, TablePart, WIDTH};
use super::numbering::Numbering;
use super::{NAMESPACES, layout_name};
use crate::export::block::{Align, Span, plain};
use crate::export::direction::{is_rtl, runs};
use crate::export::document::{Document, section_text};
use crate::export::markup::Markup;
use crate::export::package::{self, Relations, emu, transform};
use crate::export::slides::Slide;
use crate::export::typeset::columns::PADDING;

/// The characters of a title that fit its frame at the master's size.
const TITLE_CHARACTERS: usize = 90;

type Attributes<'a> = &'a [(&'a str, &'a str)];

pub(super) struct SlideWriter<'a> {
    document: &'a Document,
    xml: Markup,
    relations: Relations,
    shapes: usize,
}

impl<'a> SlideWriter<'a> {
    pub(super) fn new(document: &'a Document) -> Self {
        Self {
            document,
            xml: Markup::new(),
            relations: Relations::new(),
            shapes: 1,
        }
    }

    pub(super) fn opening(mut self, slide: &Slide<'_>) -> (Vec<u8>, Relations) {
        self.begin("p:sld");
        self.relations
            .add("slideLayout", &format!("../{}", layout_name(1)));
        self.title("ctrTitle", &slide.title);
        let text = section_text(slide.blocks) + &self.document.credits();
        let lines = Vec::from_iter(text.lines().filter(|it| !it.is_empty()).map(str::to_owned));
        self.lines("Subtitle", &[("type", "subTitle"), ("idx", "1")], &lines);
        (self.xml.finish(), self.relations)
    }

    pub(super) fn content(
        mut self,
        title: &[Span],
        shapes: &[Shape<'_>],
        number: usize,
    ) -> (Vec<u8>, Relations) {
        self.begin("p:sld");
        let first_text = shapes
            .iter()
            .position(|it| matches!(it.content, Content::Text(_)));
        let layout = layout_name(if first_text.is_some() { 2 } else { 3 });
        self.relations.add("slideLayout", &format!("../{layout}"));
        self.title("title", title);
        for (index, shape) in shapes.iter().enumerate() {
            let frame = [LEFT, shape.top, WIDTH, shape.height];
            match &shape.content {
                Content::Text(paragraphs) if Some(index) == first_text => {
                    self.open_text(
                        "Content",
                        &[("idx", "1")],
                        (shapes.len() > 1).then_some(frame),
                    );
                    self.body(paragraphs, None);
                }
                Content::Text(paragraphs) => {
                    self.open_text("Text", &[], Some(frame));
                    self.body(paragraphs, Some(20.0));
                }
                Content::Table(part) => self.table(part, frame),
                Content::Picture(picture, description, width) => {
                    let id = self
                        .relations
                        .add("image", &format!("../media/{}", picture.name));
                    self.open_shape(["p:pic", "p:nvPicPr"], &picture.name, description);
                    self.xml.fixed("<p:cNvPicPr/><p:nvPr/>");
                    self.xml.close();
                    let frame = [
                        LEFT + (WIDTH - width) / 2.0,
                        shape.top,
                        *width,
                        shape.height,
                    ];
                    package::picture(&mut self.xml, ["p:blipFill", "p:spPr"], &id, frame);
                    self.xml.close();
                }
            }
        }
        let footer = Some(self.document.footer.clone()).filter(|it| !it.is_empty());
        self.lines(
            "Footer",
            &[("type", "ftr"), ("sz", "quarter"), ("idx", "11")],
            footer.as_slice(),
        );
        self.open_text(
            "Slide Number",
            &[("type", "sldNum"), ("sz", "quarter"), ("idx", "12")],
            None,
        );
        self.xml.open("a:p", &[]);
        self.xml.open(
            "a:fld",
            &[
                ("id", "{6B1F3C52-8D47-4E0A-9A35-2C7E5D104F68}"),
                ("type", "slidenum"),
            ],
        );
        self.xml.leaf("a:t", &[], &number.to_string());
        (self.xml.finish(), self.relations)
    }

    pub(super) fn notes(mut self, paragraphs: &[String]) -> Vec<u8> {
        self.begin("p:notes");
        self.open_shape(["p:sp", "p:nvSpPr"], "Slide Image", "");
        self.xml
            .fixed(r#"<p:cNvSpPr/><p:nvPr><p:ph type="sldImg" idx="2"/></p:nvPr>"#);
        self.xml.close();
        self.xml.empty("p:spPr", &[]);
        self.xml.close();
        self.lines("Notes", &[("type", "body"), ("idx", "1")], paragraphs);
        self.xml.finish()
    }

    fn begin(&mut self, root: &'static str) {
        self.xml.open(root, &NAMESPACES);
        self.xml.open("p:cSld", &[]);
        self.xml.open("p:spTree", &[]);
        self.xml.fixed(r#"<p:nvGrpSpPr><p:cNvPr id="1" name=""/><p:cNvGrpSpPr/><p:nvPr/></p:nvGrpSpPr><p:grpSpPr/>"#);
    }

    /// Opens a shape and its non-visual properties.
    fn open_shape(&mut self, elements: [&'static str; 2], name: &str, description: &str) {
        self.shapes += 1;
        elements.into_iter().for_each(|it| self.xml.open(it, &[]));
        let id = self.shapes.to_string();
        self.xml.empty(
            "p:cNvPr",
            &[("id", &id), ("name", name), ("descr", description)],
        );
    }

    /// Opens a placeholder, or without one a text box, and its text. Without a frame, it has the layout's.
    fn open_text(&mut self, name: &str, placeholder: Attributes<'_>, frame: Option<[f32; 4]>) {
        self.open_shape(["p:sp", "p:nvSpPr"], name, "");
        let xml = &mut self.xml;
        let is_box = placeholder.is_empty();
        if is_box {
            xml.fixed(r#"<p:cNvSpPr txBox="1"/><p:nvPr/>"#);
        } else {
            xml.fixed(r#"<p:cNvSpPr><a:spLocks noGrp="1"/></p:cNvSpPr>"#);
            xml.within("p:nvPr", &[], |xml| xml.empty("p:ph", placeholder));
        }
        xml.close();
        xml.within("p:spPr", &[], |xml| {
            if let Some(frame) = frame {
                transform(xml, "a:xfrm", frame);
                xml.fixed(r#"<a:prstGeom prst="rect"><a:avLst/></a:prstGeom>"#);
            }
        });
        xml.open("p:txBody", &[]);
        xml.fixed(if is_box {
            r#"<a:bodyPr wrap="square" lIns="0" tIns="0" rIns="0" bIns="0"/>"#
        } else {
            "<a:bodyPr/>"
        });
    }

    fn close_text(&mut self) {
        (0..2).for_each(|_| self.xml.close());
    }

    fn title(&mut self, kind: &str, spans: &[Span]) {
        self.open_text("Title", &[("type", kind)], None);
        let text = plain(spans);
        let size = (text.chars().count() > TITLE_CHARACTERS).then_some(20.0);
        self.paragraph(
            spans,
            is_rtl(&text, self.document.is_rtl),
            Align::Start,
            size,
        );
        self.close_text();
    }

    /// Writes a placeholder with plain paragraphs, unless there are none.
    fn lines(&mut self, name: &str, placeholder: Attributes<'_>, lines: &[String]) {
        if lines.is_empty() {
            return;
        }
        self.open_text(name, placeholder, None);
        for line in lines {
            self.paragraph(
                &[Span::of(line)],
                is_rtl(line, self.document.is_rtl),
                Align::Start,
                None,
            );
        }
        self.close_text();
    }

    fn paragraph(&mut self, spans: &[Span], is_rtl: bool, align: Align, size: Option<f32>) {
        self.xml.open("a:p", &[]);
        self.xml.empty("a:pPr", &direction(is_rtl, align));
        self.runs(spans, is_rtl, size);
        self.xml.close();
    }

    /// Writes the paragraphs of the open text, and closes it.
    fn body(&mut self, paragraphs: &[Paragraph], size: Option<f32>) {
        let mut numbering = Numbering::default();
        for Paragraph {
            spans,
            depth,
            mark,
            is_rtl,
        } in paragraphs
        {
            let level = depth.saturating_sub(1);
            let margin = emu(INDENT * f32::from(*depth));
            let indent = emu(if mark.is_some() { -INDENT } else { 0.0 });
            let [rtl, align] = direction(*is_rtl, Align::Start);
            self.xml.open("a:p", &[]);
            self.xml.open(
                "a:pPr",
                &[
                    ("marL", &margin),
                    ("lvl", &level.to_string()),
                    ("indent", &indent),
                    align,
                    rtl,
                ],
            );
            self.xml
                .fixed(r#"<a:spcBef><a:spcPts val="800"/></a:spcBef>"#);
            let first = numbering.next(level, *mark);
            match (first, mark) {
                (Some(first), _) => self.xml.empty(
                    "a:buAutoNum",
                    &[("type", "arabicPeriod"), ("startAt", &first.to_string())],
                ),
                (None, Some(Mark::Bullet)) => self.xml.fixed(r#"<a:buChar char="•"/>"#),
                (None, _) => self.xml.fixed("<a:buNone/>"),
            }
            self.xml.close();
            if let (None, Some(Mark::Number(number))) = (first, mark) {
                self.runs(&[Span::of(format!("{number}. "))], *is_rtl, size);
            }
            self.runs(spans, *is_rtl, size);
            self.xml.close();
        }
        self.close_text();
    }

    fn runs(&mut self, spans: &[Span], is_rtl: bool, size: Option<f32>) {
        let size = size.map(|size| format!("{:.0}", 100.0 * size));
        for (span, _) in runs(spans, is_rtl) {
            let link = span.target().map(|it| self.relations.add("hyperlink", it));
            let styles = [
                size.as_deref().map(|size| ("sz", size)),
                span.look.strong.then_some(("b", "1")),
                span.look.emphasis.then_some(("i", "1")),
                span.look.strike.then_some(("strike", "sngStrike")),
            ];
            let language = ("lang", self.document.language.as_str());
            let attributes =
                Vec::from_iter([language].into_iter().chain(styles.into_iter().flatten()));
            for (number, line) in span.text.split('\n').enumerate() {
                self.xml.fixed(if number > 0 { "<a:br/>" } else { "" });
                self.xml.open("a:r", &[]);
                self.xml.open("a:rPr", &attributes);
                self.xml.fixed(if span.look.code {
                    r#"<a:latin typeface="Consolas"/>"#
                } else {
                    ""
                });
                if let Some(id) = &link {
                    self.xml.empty("a:hlinkClick", &[("r:id", id)]);
                }
                self.xml.close();
                self.xml.leaf("a:t", &[], line);
                self.xml.close();
            }
        }
    }

    fn table(&mut self, part: &TablePart<'_>, frame: [f32; 4]) {
        self.open_shape(["p:graphicFrame", "p:nvGraphicFramePr"], "Table", "");
        self.xml.fixed("<p:cNvGraphicFramePr/><p:nvPr/>");
        self.xml.close();
        transform(&mut self.xml, "p:xfrm", frame);
        self.xml.open("a:graphic", &[]);
        self.xml.open(
            "a:graphicData",
            &[(
                "uri",
                "http://schemas.openxmlformats.org/drawingml/2006/table",
            )],
        );
        self.xml.open("a:tbl", &[]);
        let [rtl, _] = direction(part.is_rtl, Align::Start);
        self.xml.within(
            "a:tblPr",
            &[rtl, ("firstRow", "1"), ("bandRow", "1")],
            |xml| {
                // The style in `parts/table-styles.xml`.
                xml.leaf(
                    "a:tableStyleId",
                    &[],
                    "{7A1C5E02-93D4-4B6F-8E21-5F0B6C3D9A47}",
                );
            },
        );
        self.xml.within("a:tblGrid", &[], |xml| {
            for (_, width) in &part.columns {
                xml.empty("a:gridCol", &[("w", &emu(*width))]);
            }
        });
        let padding = emu(PADDING);
        for (row, height) in &part.rows {
            self.xml.open("a:tr", &[("h", &emu(*height))]);
            for (column, _) in &part.columns {
                let (spans, align) = part.table.cell(row, *column);
                self.xml.open("a:tc", &[]);
                self.xml.open("a:txBody", &[]);
                self.xml.empty("a:bodyPr", &[]);
                self.paragraph(spans, part.is_rtl, align, Some(part.size));
                self.xml.close();
                self.xml.empty(
                    "a:tcPr",
                    &["marL", "marR", "marT", "marB"].map(|side| (side, padding.as_str())),
                );
                self.xml.close();
            }
            self.xml.close();
        }
        (0..4).for_each(|_| self.xml.close());
    }
}

/// The attributes for a paragraph's direction and alignment.
const fn direction(is_rtl: bool, align: Align) -> [(&'static str, &'static str); 2] {
    let side = match (align, is_rtl) {
        (Align::Center, _) => "ctr",
        (Align::Start, false) | (Align::End, true) => "l",
        (Align::Start, true) | (Align::End, false) => "r",
    };
    [("rtl", if is_rtl { "1" } else { "0" }), ("algn", side)]
}
