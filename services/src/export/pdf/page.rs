//! Draws a laid-out PDF page.

use krilla::Document as Pdf;
use krilla::action::{Action, LinkAction};
use krilla::annotation::{Annotation, LinkAnnotation, Target};
use krilla::color::rgb;
use krilla::geom::{PathBuilder, Point, Rect, Size, Transform};
use krilla::image::Image;
use krilla::num::NormalizedF32;
use krilla::page::PageSettings;
use krilla::paint::{Fill, FillRule};
use krilla::surface::Surface;
use krilla::text::{GlyphId, KrillaGlyph};

use crate::export::block::Span;
use crate::export::direction::is_rtl;
use crate::export::document::{Colour, Document};
use crate::export::typeset::font::{Fonts, Style};
use crate::export::typeset::measure::{Line, lines};

/// The dimensions of a page, in points.
#[derive(Clone, Copy)]
pub(super) struct Paper {
    pub(super) width: f32,
    height: f32,
    /// The margin at the top and the sides.
    pub(super) margin: f32,
    /// Where the text ends, and the footer's space begins.
    pub(super) bottom: f32,
}

impl Paper {
    /// A4 with margins of 2.5 cm, or for a presentation a page of 16 to 9 that is so small that the same type fills a screen.
    pub(super) fn of(document: &Document) -> Self {
        let (width, height, margin, footer) = if document.is_presentation() {
            (512.0, 288.0, 28.0, 44.0)
        } else {
            (595.28, 841.89, 70.9, 70.9)
        };
        Self {
            width,
            height,
            margin,
            bottom: height - footer,
        }
    }

    pub(super) fn text_width(self) -> f32 {
        self.width - 2.0 * self.margin
    }
}

const FOOTER_SIZE: f32 = 8.5;
const GREY: Colour = Colour {
    red: 0x59,
    green: 0x59,
    blue: 0x59,
};
const LINK: Colour = Colour {
    red: 0x0b,
    green: 0x57,
    blue: 0xd0,
};

/// An item to draw on a page.
pub(super) enum Item {
    /// A line of text: left edge, baseline, size, colour.
    Text {
        line: Line,
        left: f32,
        baseline: f32,
        size: f32,
        colour: Colour,
    },
    /// A filled box: left, top, width, height.
    Area {
        left: f32,
        top: f32,
        width: f32,
        height: f32,
        colour: Colour,
    },
    /// A picture, and its left, top, width and height.
    Picture(Image, [f32; 4]),
}

/// A laid-out PDF page: the items to draw on it.
#[derive(Default)]
pub(super) struct Page {
    pub(super) items: Vec<Item>,
}

impl Page {
    pub(super) fn paint(
        &self,
        pdf: &mut Pdf,
        document: &Document,
        fonts: &Fonts,
        number: usize,
        count: usize,
    ) {
        let paper = Paper::of(document);
        let Some(settings) = PageSettings::from_wh(paper.width, paper.height) else {
            return;
        };
        let mut page = pdf.start_page_with(settings);
        let mut links = Vec::new();
        let mut surface = page.surface();
        for item in &self.items {
            match item {
                Item::Picture(image, frame) => picture(&mut surface, image, *frame),
                Item::Area {
                    left,
                    top,
                    width,
                    height,
                    colour,
                } => {
                    area(&mut surface, [*left, *top, *width, *height], *colour);
                }
                Item::Text {
                    line,
                    left,
                    baseline,
                    size,
                    colour,
                } => {
                    text(
                        &mut surface,
                        fonts,
                        line,
                        [*left, *baseline, *size],
                        *colour,
                        &mut links,
                    );
                }
            }
        }
        draw_footer(&mut surface, document, fonts, number, count);
        surface.finish();
        for (rect, target) in links {
            let target = Target::Action(Action::Link(LinkAction::new(target)));
            page.add_annotation(Annotation::new_link(
                LinkAnnotation::new(rect, target),
                None,
            ));
        }
        page.finish();
    }
}

/// Draws the footer text and the page number. The footer's length limit keeps this to three lines.
fn draw_footer(
    surface: &mut Surface<'_>,
    document: &Document,
    fonts: &Fonts,
    number: usize,
    count: usize,
) {
    let footer = match document.footer.as_str() {
        "" => format!("{number} / {count}"),
        footer => format!("{footer} · {number} / {count}"),
    };
    let paper = Paper::of(document);
    let is_rtl = is_rtl(&footer, false);
    let mut baseline = paper.bottom + 2.5 * FOOTER_SIZE;
    for line in lines(
        &[Span::of(footer)],
        fonts,
        FOOTER_SIZE,
        paper.text_width(),
        Style::Regular,
        is_rtl,
    ) {
        let position = [(paper.width - line.width) / 2.0, baseline, FOOTER_SIZE];
        text(surface, fonts, &line, position, GREY, &mut Vec::new());
        baseline += 1.3 * FOOTER_SIZE;
    }
}

fn picture(surface: &mut Surface<'_>, image: &Image, [left, top, width, height]: [f32; 4]) {
    if let Some(size) = Size::from_wh(width, height) {
        surface.push_transform(&Transform::from_translate(left, top));
        surface.draw_image(image.clone(), size);
        surface.pop();
    }
}

fn fill(colour: Colour) -> Fill {
    Fill {
        paint: rgb::Color::new(colour.red, colour.green, colour.blue).into(),
        opacity: NormalizedF32::ONE,
        rule: FillRule::default(),
    }
}

fn area(surface: &mut Surface<'_>, [left, top, width, height]: [f32; 4], colour: Colour) {
    let mut path = PathBuilder::new();
    if let Some(rect) = Rect::from_xywh(left, top, width, height) {
        path.push_rect(rect);
    }
    if let Some(path) = path.finish() {
        surface.set_fill(Some(fill(colour)));
        surface.draw_path(&path);
    }
}

fn text(
    surface: &mut Surface<'_>,
    fonts: &Fonts,
    line: &Line,
    [left, baseline, size]: [f32; 3],
    colour: Colour,
    links: &mut Vec<(Rect, String)>,
) {
    let mut at = left;
    for piece in &line.pieces {
        let glyphs = Vec::from_iter(piece.glyphs.iter().map(|glyph| {
            let [x, y] = glyph.offset;
            let [start, end] = glyph.source;
            KrillaGlyph::new(
                GlyphId::new(glyph.id),
                glyph.advance,
                x,
                y,
                0.0,
                start..end,
                None,
            )
        }));
        let colour = if piece.link.is_some() { LINK } else { colour };
        surface.set_fill(Some(fill(colour)));
        let font = fonts.face(piece.style).font.clone();
        surface.draw_glyphs(
            Point::from_xy(at, baseline),
            &glyphs,
            font,
            &piece.text,
            size,
            false,
        );
        if piece.strike {
            area(
                surface,
                [at, baseline - size * 0.3, piece.width, size * 0.06],
                colour,
            );
        }
        if let Some(link) = &piece.link
            && let Some(rect) = Rect::from_xywh(at, baseline - size, piece.width, size * 1.25)
        {
            links.push((rect, link.clone()));
        }
        at += piece.width;
    }
}
