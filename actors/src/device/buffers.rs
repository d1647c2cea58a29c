//! Reusable buffers for blocks in transit between nodes.
//!
//! Fresh memory costs more than the copy into it, and pinning it costs more still. So buffers are kept, and each is a [`HostArena`]: a
//! network card writes into it, and a GPU reads from it, without staging.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_gpu::HostArena;

use super::mapping::{MappedSlice, Mapping, huge_page_bytes};

/// Large buffers are multiples of this, the usual size of a huge page.
const STEP_BYTES: usize = 2 << 20;

/// The buffers that are not in use. Together with those in use, they never take more than was once in use at the same time.
#[derive(Clone, Default)]
pub struct BufferPool(Arc<Mutex<Idle>>);

#[derive(Default)]
struct Idle {
    /// The most recently used one is last.
    buffers: Vec<Pages>,
    /// How many leading buffers have not been used since [`BufferPool::release_unused`].
    unused: usize,
}

struct Pages {
    bytes: MappedSlice,
    pins: HostArena,
    /// Whether the pages have been zeroed since their last use.
    is_zeroed: bool,
}

impl Pages {
    fn new(capacity: usize) -> io::Result<Self> {
        let size = u64::try_from(capacity).map_err(io::Error::other)?;
        let mapping = Arc::new(Mapping::new(size)?);
        mapping.advise_huge(0..capacity, capacity >= huge_page_bytes());
        let bytes = MappedSlice::new(Arc::clone(&mapping), 0, size).map_err(io::Error::other)?;
        let pins = HostArena::new(mapping.addresses(), move |_| {
            let _owned = &mapping;
            true
        });
        Ok(Self {
            bytes,
            pins,
            is_zeroed: true,
        })
    }

    fn capacity(&self) -> usize {
        self.bytes.as_ref().len()
    }
}

impl BufferPool {
    /// Returns a buffer of `len` bytes, which holds whatever its last user left.
    ///
    /// # Errors
    /// If the system refuses the memory.
    pub fn take(&self, len: usize) -> io::Result<Buffer> {
        let capacity = if len < STEP_BYTES {
            len.next_power_of_two().max(64 << 10)
        } else {
            len.next_multiple_of(STEP_BYTES)
        };
        let mut idle = self.0.lock();
        let fits = |it: &Pages| (capacity..=2 * capacity).contains(&it.capacity());
        let mut pages = if let Some(index) = idle.buffers.iter().rposition(fits) {
            idle.unused -= usize::from(index < idle.unused);
            idle.buffers.remove(index)
        } else {
            let mut bytes = 0;
            let oldest = idle.buffers.iter().take_while(|it| {
                bytes += it.capacity();
                bytes - it.capacity() < capacity
            });
            let count = oldest.count();
            idle.unused = idle.unused.saturating_sub(count);
            let replaced: Vec<_> = idle.buffers.drain(..count).collect();
            drop((idle, replaced));
            Pages::new(capacity)?
        };
        pages.is_zeroed = false;
        Ok(Buffer {
            pages: Some(pages),
            len,
            pool: self.clone(),
        })
    }

    /// Frees the buffers that have not been used since the previous call.
    ///
    /// Pinned ones stay, since a load would wait for their successors. They are zeroed instead, because no erasure reaches them.
    pub fn release_unused(&self) {
        let mut idle = self.0.lock();
        let count = idle.unused;
        let needs_work = |it: &mut Pages| !(it.is_zeroed && it.pins.is_pinned());
        let mut unused: Vec<_> = idle.buffers.extract_if(..count, needs_work).collect();
        idle.unused = idle.buffers.len();
        drop(idle);
        unused.retain(|it| it.pins.is_pinned());
        for mut pages in unused {
            pages.bytes.as_mut().fill(0);
            pages.is_zeroed = true;
            let mut idle = self.0.lock();
            idle.buffers.insert(0, pages);
            idle.unused += 1;
        }
    }
}

/// A buffer that returns to its pool when it is dropped.
pub struct Buffer {
    /// `None` only while the buffer is being dropped.
    pages: Option<Pages>,
    len: usize,
    pool: BufferPool,
}

impl Buffer {
    /// The bytes of memory that the buffer occupies, which can be several times its length.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.pages.as_ref().map_or(0, Pages::capacity)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        let pages = self.pages.as_ref();
        pages.map_or(&[], |it| &it.bytes.as_ref()[..self.len])
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        let pages = self.pages.as_mut();
        pages.map_or(&mut [], |it| &mut it.bytes.as_mut()[..self.len])
    }
}

impl From<Buffer> for Bytes {
    fn from(buffer: Buffer) -> Self {
        Self::from_owner(buffer)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.pool.0.lock().buffers.extend(self.pages.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_mib(pool: &BufferPool) -> Vec<usize> {
        let idle = pool.0.lock();
        idle.buffers.iter().map(|it| it.capacity() >> 20).collect()
    }

    #[test]
    fn buffers_are_reused_replaced_and_released() {
        let pool = BufferPool::default();
        let [mut first, second, third] = [(); 3].map(|()| pool.take(3 << 20).unwrap());
        first.as_mut().fill(7);
        drop((third, second, first));
        assert_eq!(pool.take(2 << 20).unwrap().as_ref()[5], 7);
        drop(pool.take(7 << 20).unwrap());
        assert_eq!(idle_mib(&pool), [4, 8]);
        pool.release_unused();
        drop(pool.take(8 << 20).unwrap());
        pool.release_unused();
        assert_eq!(idle_mib(&pool), [8]);
    }

    #[test]
    fn a_pinned_buffer_outlasts_a_pause_and_its_bytes_do_not() {
        let pool = BufferPool::default();
        let mut buffers = [2, 6].map(|mib| pool.take(mib << 20).unwrap());
        buffers[1].as_mut().fill(7);
        ultrakv_gpu::HostChunk::around(buffers[1].as_ref().as_ptr().addr()).unwrap();
        drop(buffers);
        pool.release_unused();
        pool.release_unused();
        assert_eq!(idle_mib(&pool), [6]);
        assert!(!pool.take(6 << 20).unwrap().as_ref().contains(&7));
    }
}
