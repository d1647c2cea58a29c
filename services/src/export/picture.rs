//! The pictures that a document carries in `data:` addresses. Nothing is fetched.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use krilla::image::Image;

use super::block::Span;

/// The limits on all pictures of a document. One that is used twice counts twice, since most formats repeat it.
const PICTURES_MAX: usize = 100;
const ADDRESS_BYTES_MAX: usize = 2 << 20;
/// A PDF holds the pixels of every PNG in memory.
const PIXELS_MAX: u64 = 16_000_000;
const POINTS_PER_PIXEL: f32 = 0.75;

/// A PNG or JPEG file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Picture {
    /// A file name that is unique in the document.
    pub(crate) name: String,
    pub(crate) is_png: bool,
    pub(crate) bytes: Arc<Vec<u8>>,
    /// The width and the height.
    pub(crate) pixels: [u16; 2],
    pub(crate) image: Image,
}

/// A document's pictures by address, and what they have used of the limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pictures {
    by_address: BTreeMap<String, Picture>,
    pub(crate) uses: usize,
    /// The photographs that ask to be turned or mirrored.
    pub(crate) turned: usize,
    attempts: usize,
    address_bytes: usize,
    pixels: u64,
}

impl Pictures {
    /// Keeps the picture in an address, and returns the address in its plainest form; `None` if it is not a sound picture within
    /// the limits.
    pub(crate) fn add(&mut self, address: &str) -> Option<String> {
        let (kind, data) = address.split_once(";base64,")?;
        kind.get(..5)
            .filter(|it| it.eq_ignore_ascii_case("data:"))?;
        self.attempts += 1;
        self.address_bytes += address.len();
        (self.attempts <= PICTURES_MAX && self.address_bytes <= ADDRESS_BYTES_MAX).then_some(())?;
        let bytes = Arc::new(STANDARD_NO_PAD.decode(data.trim_end_matches('=')).ok()?);
        let is_png = bytes.starts_with(b"\x89PNG");
        let (extension, image) = if is_png {
            ("png", Image::from_png(Arc::clone(&bytes).into(), true))
        } else {
            ("jpeg", Image::from_jpeg(Arc::clone(&bytes).into(), true))
        };
        let image = image.ok()?;
        let (width, height) = image.size();
        let pixels = [u16::try_from(width).ok()?, u16::try_from(height).ok()?];
        let total = self.pixels + u64::from(width) * u64::from(height);
        (total <= PIXELS_MAX && !pixels.contains(&0)).then_some(())?;
        self.pixels = total;
        if is_png {
            let mut rows = png::Decoder::new(Cursor::new(&*bytes)).read_info().ok()?;
            while rows.next_row().ok()?.is_some() {}
        }
        self.uses += 1;
        self.turned += usize::from(!is_png && is_turned(&bytes));
        let address = format!("data:image/{extension};base64,{}", STANDARD.encode(&*bytes));
        let picture = Picture {
            name: format!("image{}.{extension}", self.uses),
            is_png,
            bytes,
            pixels,
            image,
        };
        self.by_address.entry(address.clone()).or_insert(picture);
        Some(address)
    }

    /// The picture that a span stands for.
    pub(crate) fn of(&self, span: &Span) -> Option<&Picture> {
        self.by_address.get(span.picture()?)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Picture> {
        self.by_address.values()
    }
}

/// Whether a JPEG file has the Exif entry for its orientation, in either byte order, with another value than upright.
fn is_turned(file: &[u8]) -> bool {
    let mut entries = file.windows(10).take(1 << 16);
    entries.any(|it| {
        matches!(
            it,
            [1, 0x12, 0, 3, 0, 0, 0, 1, 0, 2..=8] | [0x12, 1, 3, 0, 1, 0, 0, 0, 2..=8, 0]
        )
    })
}

impl Picture {
    /// The width and the height in points, scaled down to fit.
    pub(crate) fn size_within(&self, width_max: f32, height_max: f32) -> [f32; 2] {
        let [width, height] = self.pixels.map(f32::from);
        let scale = POINTS_PER_PIXEL
            .min(width_max / width)
            .min(height_max / height);
        [width, height].map(|side| (side * scale).max(1.0))
    }
}
