//! The HTML writer: one self-contained page, structured for screen readers. All text must be escaped, and the page must not
//! reference anything that a browser would fetch.
//!
//! As a second defence, the page's content security policy forbids scripts and all remote content.

use super::block::{Align, Block, Span, Table, plain};
use super::direction::{is_rtl, is_rtl_block};
use super::document::{Document, is_spanish};
use super::slides::{self, Slide};

/// The minimum number of sections with headings for a table of contents.
const CONTENTS_SECTIONS_MIN: usize = 4;

/// The style of a presentation: each slide has the shape of a screen, and is a page in print.
const SLIDES_STYLE: &str = "body { max-width: 60rem; background: #e9ecf1; }\n\
    .slide { box-sizing: border-box; aspect-ratio: 16 / 9; margin: 1.5rem 0; padding: 4% 6%; background: #fff; \
    box-shadow: 0 1px 6px #0004; font-size: clamp(.8rem, 2vw, 1.25rem); }\n\
    .slide h1 { margin-top: 16%; font-size: 2.4em; } .slide h2 { margin-top: 0; font-size: 1.6em; } .slide img { max-height: 12em; }\n\
    @page { size: 320mm 180mm; margin: 0; }\n\
    @media print { body { max-width: none; margin: 0; padding: 0; background: none; } aside { display: none; } \
    .slide { aspect-ratio: auto; margin: 0; box-shadow: none; font-size: 15pt; } .slide ~ .slide { break-before: page; } }\n";

/// Renders a document as one self-contained HTML page.
pub(crate) fn write(document: &Document) -> Vec<u8> {
    let mut page = Page {
        html: String::new(),
        is_rtl: document.is_rtl,
    };
    page.head(document);
    if document.is_presentation() {
        page.presentation(document);
        return page.html.into_bytes();
    }
    page.raw("<body>\n<header>\n");
    page.line("p", "kicker", &document.kicker());
    page.line("h1", "", document.printed_title());
    page.line("p", "byline", &document.byline());
    page.raw("</header>\n");
    page.contents(document);
    page.raw("<main>\n");
    for (number, section) in document.sections.iter().enumerate() {
        page.raw(&format!("<section id=\"s{number}\">\n"));
        page.line("h2", "", &section.heading);
        page.blocks(&section.blocks);
        page.raw("</section>\n");
    }
    page.raw("</main>\n");
    if !document.footer.is_empty() {
        page.raw("<footer>\n");
        page.line("p", "", &document.footer);
        page.raw("</footer>\n");
    }
    page.raw("</body>\n</html>\n");
    page.html.into_bytes()
}

struct Page {
    html: String,
    /// The direction of the innermost open element.
    is_rtl: bool,
}

impl Page {
    /// Appends trusted markup without escaping.
    fn raw(&mut self, markup: &str) {
        self.html.push_str(markup);
    }

    /// Appends untrusted text, escaped for content and for attributes in double or single quotes.
    fn text(&mut self, text: &str) {
        for letter in text.chars() {
            match letter {
                '&' => self.html.push_str("&amp;"),
                '<' => self.html.push_str("&lt;"),
                '>' => self.html.push_str("&gt;"),
                '"' => self.html.push_str("&quot;"),
                '\'' => self.html.push_str("&#39;"),
                other => self.html.push(other),
            }
        }
    }

    /// Writes an element with one line of text, unless the text is empty.
    fn line(&mut self, name: &str, class: &str, text: &str) {
        if text.is_empty() {
            return;
        }
        let class = if class.is_empty() {
            String::new()
        } else {
            format!(" class=\"{class}\"")
        };
        let direction = self.direction(is_rtl(text, self.is_rtl));
        self.raw(&format!("<{name}{class}{direction}>"));
        self.text(text);
        self.raw(&format!("</{name}>\n"));
    }

    /// The attribute of an element whose direction differs from its parent's.
    const fn direction(&self, is_rtl: bool) -> &'static str {
        match (self.is_rtl, is_rtl) {
            (false, true) => " dir=\"rtl\"",
            (true, false) => " dir=\"ltr\"",
            _ => "",
        }
    }

    fn presentation(&mut self, document: &Document) {
        let (opening, others) = slides::of(document);
        self.raw("<body>\n<main>\n");
        self.slide(&opening, "h1", &document.credits());
        for slide in &others {
            self.slide(slide, "h2", &document.footer);
        }
        self.raw("</main>\n</body>\n</html>\n");
    }

    fn slide(&mut self, slide: &Slide<'_>, heading: &str, last_line: &str) {
        let direction = self.direction(is_rtl(&plain(&slide.title), self.is_rtl));
        self.raw(&format!(
            "<section class=\"slide\">\n<{heading}{direction}>"
        ));
        self.spans(&slide.title);
        self.raw(&format!("</{heading}>\n"));
        self.blocks(slide.blocks);
        self.line("p", "byline", last_line);
        self.raw("</section>\n");
        if !slide.notes.is_empty() {
            self.raw("<aside>\n");
            self.blocks(slide.notes);
            self.raw("</aside>\n");
        }
    }

    fn head(&mut self, document: &Document) {
        self.raw("<!DOCTYPE html>\n<html lang=\"");
        self.text(&document.language);
        self.raw(if document.is_rtl { "\" dir=\"rtl" } else { "" });
        self.raw(
            "\">\n<head>\n<meta charset=\"utf-8\">\n<meta http-equiv=\"Content-Security-Policy\" \
             content=\"default-src 'none'; style-src 'unsafe-inline'; img-src data:\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n",
        );
        for (name, meta) in [
            ("author", "author"),
            ("subject", "description"),
            ("keywords", "keywords"),
        ] {
            if let Some(value) = document.metadatum(name) {
                self.raw(&format!("<meta name=\"{meta}\" content=\""));
                self.text(value);
                self.raw("\">\n");
            }
        }
        self.raw("<title>");
        self.text(&document.title);
        self.raw(&format!(
            "</title>\n<style>\n\
             body {{ font: 1rem/1.6 system-ui, sans-serif; max-width: 46rem; margin: 2rem auto; padding: 0 1rem; color: #1c1c1c; }}\n\
             h1, h2, h3, h4, h5, h6 {{ color: #{}; line-height: 1.25; }}\n\
             .kicker, .byline, footer {{ color: #595959; }}\n\
             table {{ border-collapse: collapse; }} th, td {{ border: 1px solid #8c8c8c; padding: .3rem .6rem; text-align: start; }}\n\
             .center {{ text-align: center; }} .end {{ text-align: end; }}\n\
             pre {{ overflow-x: auto; background: #f4f4f4; padding: .8rem; }} img {{ max-width: 100%; }}\n\
             blockquote {{ border-inline-start: 4px solid #8c8c8c; margin-inline-start: 0; padding-inline-start: 1rem; }}\n\
             {}</style>\n</head>\n",
            document.colour.hex(),
            if document.is_presentation() { SLIDES_STYLE } else { "" }
        ));
    }

    fn contents(&mut self, document: &Document) {
        let headed = || {
            document
                .sections
                .iter()
                .enumerate()
                .filter(|(_, section)| !section.heading.is_empty())
        };
        if headed().count() < CONTENTS_SECTIONS_MIN {
            return;
        }
        let label = if is_spanish(&document.language) {
            "Contenido"
        } else {
            "Contents"
        };
        // Headings such as `7. Plazo` must not get a second number.
        let is_numbered = headed().any(|(_, it)| it.heading.contains(char::is_numeric));
        let list = if is_numbered { "ul" } else { "ol" };
        self.raw(&format!("<nav aria-label=\"{label}\">\n<{list}>\n"));
        for (number, section) in headed() {
            self.raw(&format!("<li><a href=\"#s{number}\">"));
            self.text(&section.heading);
            self.raw("</a></li>\n");
        }
        self.raw(&format!("</{list}>\n</nav>\n"));
    }

    fn blocks(&mut self, blocks: &[Block]) {
        for block in blocks {
            let outer = self.is_rtl;
            let is_rtl = is_rtl_block(block, self.is_rtl);
            if is_rtl != outer {
                self.raw(&format!("<div{}>\n", self.direction(is_rtl)));
            }
            self.is_rtl = is_rtl;
            self.block(block);
            self.is_rtl = outer;
            self.raw(if is_rtl == outer { "" } else { "</div>\n" });
        }
    }

    fn block(&mut self, block: &Block) {
        match block {
            Block::Heading { level, spans } => {
                self.raw(&format!("<h{level}>"));
                self.spans(spans);
                self.raw(&format!("</h{level}>\n"));
            }
            Block::Paragraph { spans } => {
                self.raw("<p>");
                self.spans(spans);
                self.raw("</p>\n");
            }
            Block::List { start, items } => {
                let (open, close) = match start {
                    None => ("<ul>\n".to_owned(), "</ul>\n"),
                    Some(1) => ("<ol>\n".to_owned(), "</ol>\n"),
                    Some(start) => (format!("<ol start=\"{start}\">\n"), "</ol>\n"),
                };
                self.raw(&open);
                for item in items {
                    self.raw("<li>");
                    match item.as_slice() {
                        [Block::Paragraph { spans }] => self.spans(spans),
                        blocks => self.blocks(blocks),
                    }
                    self.raw("</li>\n");
                }
                self.raw(close);
            }
            Block::Quote { blocks } => {
                self.raw("<blockquote>\n");
                self.blocks(blocks);
                self.raw("</blockquote>\n");
            }
            Block::Code { text, .. } => {
                self.raw("<pre><code>");
                self.text(text);
                self.raw("</code></pre>\n");
            }
            Block::Table(table) => self.table(table),
            Block::Rule => self.raw("<hr>\n"),
        }
    }

    fn table(&mut self, table: &Table) {
        self.raw("<table>\n<thead>\n");
        self.row(table, &table.head, "th scope=\"col\"", "th");
        self.raw("</thead>\n<tbody>\n");
        for row in &table.rows {
            self.row(table, row, "td", "td");
        }
        self.raw("</tbody>\n</table>\n");
    }

    fn row(&mut self, table: &Table, cells: &[Vec<Span>], open: &str, close: &str) {
        self.raw("<tr>");
        for (cell, align) in cells.iter().zip(&table.columns) {
            let class = match align {
                Align::Start => "",
                Align::Center => " class=\"center\"",
                Align::End => " class=\"end\"",
            };
            self.raw(&format!("<{open}{class}>"));
            self.spans(cell);
            self.raw(&format!("</{close}>"));
        }
        self.raw("</tr>\n");
    }

    fn spans(&mut self, spans: &[Span]) {
        for span in spans {
            if let Some(address) = span.picture() {
                self.raw("<img src=\"");
                self.text(address);
                self.raw("\" alt=\"");
                self.text(&span.text);
                self.raw("\">");
                continue;
            }
            let mut ends: Vec<&str> = Vec::new();
            if let Some(link) = &span.link {
                self.raw("<a rel=\"noopener noreferrer\" href=\"");
                self.text(link);
                self.raw("\">");
                ends.push("</a>");
            }
            let styles = [
                (span.look.strong, "<strong>", "</strong>"),
                (span.look.emphasis, "<em>", "</em>"),
                (span.look.strike, "<s>", "</s>"),
                (span.look.code, "<code>", "</code>"),
            ];
            for (_, open, close) in styles.iter().filter(|(applies, ..)| *applies) {
                self.raw(open);
                ends.push(close);
            }
            for (number, line) in span.text.split('\n').enumerate() {
                if number > 0 {
                    self.raw("<br>\n");
                }
                self.text(line);
            }
            for end in ends.iter().rev() {
                self.raw(end);
            }
        }
    }
}
