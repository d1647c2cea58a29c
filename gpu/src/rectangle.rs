//! Joins small copies over the bus into pitched ones.
//!
//! Where an engine keeps each layer's pages together, a page is one small piece of every layer, at a constant distance. A GPU spends
//! longer on starting such a piece than on its bytes, but takes all of them as the rows of one copy.

use crate::memory::Piece;
use crate::step::Move;

/// The size below which a copy is small. vLLM measured this limit for uploads to an H100.
pub(crate) const SMALL_BYTES: u64 = 28 << 10;
/// Fewer rows are not worth a call of their own beside the batch.
const ROWS_MIN: u64 = 8;
/// `CU_DEVICE_ATTRIBUTE_MAX_PITCH` of all supported GPUs.
const PITCH_MAX: u64 = (1 << 31) - 1;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Upload,
    Download,
}

/// A contiguous copy between the host and the device.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    pub(crate) host: u64,
    /// Identifies the pinned range that has the host's bytes. One copy must not span two.
    pub(crate) host_range: usize,
    pub(crate) device: Piece,
}

/// Rows of equal length that are adjacent on the host, and `pitch` apart on the device.
pub(crate) struct Rectangle {
    pub(crate) host: u64,
    pub(crate) device: u64,
    pub(crate) pitch: u64,
    pub(crate) row_bytes: u64,
    pub(crate) rows: u64,
    first: Row,
}

impl Rectangle {
    const fn of(row: Row) -> Self {
        Self {
            host: row.host,
            device: row.device.address,
            pitch: 0,
            row_bytes: row.device.len,
            rows: 1,
            first: row,
        }
    }

    /// Appends a row if it continues the rectangle, and returns whether it did.
    fn absorb(&mut self, row: Row) -> bool {
        let is_alike = row.device.len == self.row_bytes
            && row.host_range == self.first.host_range
            && row.device.shares_allocation(self.first.device);
        if !is_alike
            || self.row_bytes >= SMALL_BYTES
            || row.host != self.host + self.rows * self.row_bytes
        {
            return false;
        }
        let pitch = if self.rows == 1 {
            row.device.address.saturating_sub(self.device)
        } else {
            self.pitch
        };
        let continues = (self.row_bytes..=PITCH_MAX).contains(&pitch)
            && row.device.address == self.device + self.rows * pitch;
        if continues {
            self.pitch = pitch;
            self.rows += 1;
        }
        continues
    }

    /// Whether one pitched copy is better than a batch of the rows.
    pub(crate) const fn is_tall(&self) -> bool {
        self.rows >= ROWS_MIN
    }

    /// The rows as separate copies.
    pub(crate) fn moves(&self, direction: Direction) -> impl Iterator<Item = Move> {
        (0..self.rows).map(move |row| {
            let upload = Move {
                from: self.host + row * self.row_bytes,
                to: self.device + row * self.pitch,
                len: self.row_bytes,
            };
            match direction {
                Direction::Upload => upload,
                Direction::Download => upload.reversed(),
            }
        })
    }
}

/// Joins consecutive rows wherever they form a rectangle.
pub(crate) fn join(rows: Vec<Row>) -> Vec<Rectangle> {
    let mut rectangles = Vec::<Rectangle>::new();
    for row in rows {
        let is_absorbed = rectangles.last_mut().is_some_and(|last| last.absorb(row));
        if !is_absorbed {
            rectangles.push(Rectangle::of(row));
        }
    }
    rectangles
}
