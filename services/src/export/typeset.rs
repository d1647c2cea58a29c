//! Measures text in the bundled fonts. PDF draws the result; the other formats take column widths and slide breaks from it, since
//! their usual fonts are narrower.

pub(super) mod columns;
pub(super) mod font;
pub(super) mod measure;
