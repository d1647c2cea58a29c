//! The encoders' growing output buffer. It overwrites the previous payload without clearing it first, which would cost as much as
//! the write itself.

use ultrakv_base::DebugUnwrap as _;

/// A buffer that fills from the front.
pub(super) struct PayloadWriter<'a> {
    bytes: &'a mut Vec<u8>,
    used: usize,
}

impl<'a> PayloadWriter<'a> {
    /// Creates an empty writer that reuses `bytes`.
    pub(super) const fn new(bytes: &'a mut Vec<u8>) -> Self {
        Self { bytes, used: 0 }
    }

    /// Number of bytes written.
    pub(super) const fn len(&self) -> usize {
        self.used
    }

    /// Reserves the next `count` bytes. They may hold stale data, so the caller must write all of them.
    pub(super) fn take(&mut self, count: usize) -> &mut [u8] {
        let from = self.used;
        self.used += count;
        if self.bytes.len() < self.used {
            self.bytes.resize(self.used, 0);
        }
        self.bytes
            .get_mut(from..self.used)
            .debug_unwrap_or_default()
    }

    pub(super) fn push(&mut self, byte: u8) {
        self.extend(&[byte]);
    }

    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.take(bytes.len()).copy_from_slice(bytes);
    }

    /// Discards all but the first `count` bytes.
    pub(super) fn truncate(&mut self, count: usize) {
        self.used = self.used.min(count);
    }

    /// The bytes written so far.
    pub(super) fn written(&self) -> &[u8] {
        self.bytes.get(..self.used).debug_unwrap_or_default()
    }

    /// The bytes written so far, mutably.
    pub(super) fn written_mut(&mut self) -> &mut [u8] {
        self.bytes.get_mut(..self.used).debug_unwrap_or_default()
    }
}

impl Drop for PayloadWriter<'_> {
    /// Truncates the buffer to the bytes written.
    fn drop(&mut self) {
        self.bytes.truncate(self.used);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_what_was_written_whatever_the_buffer_held() {
        for before in [0, 3, 5, 900] {
            let mut bytes = vec![0xee; before];
            let mut writer = PayloadWriter::new(&mut bytes);
            writer.push(1);
            writer.extend(&[2, 3, 4]);
            writer.take(2).copy_from_slice(&[5, 6]);
            writer.truncate(5);
            writer.push(7);
            assert_eq!(
                (writer.len(), writer.written()),
                (6, &[1, 2, 3, 4, 5, 7][..])
            );
            drop(writer);
            assert_eq!(bytes, [1, 2, 3, 4, 5, 7]);
        }
    }
}
