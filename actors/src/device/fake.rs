//! A heap-backed device with failure injection, for tests only. It is slow and simple: a map of small pages behind a lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_base::{to_u64, to_usize};

use super::{Device, Memory, TierError, check_range};

/// The fake device's page size: the unit that a write makes resident.
const FAKE_PAGE_BYTES: u64 = 4096;

/// A device that allocates on the heap and can inject failures.
#[derive(Clone, Debug, Default)]
pub(crate) struct FakeDevice {
    faults: Arc<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    open: AtomicBool,
    write: AtomicBool,
    opened: AtomicU64,
}

impl FakeDevice {
    /// Makes every later `open` fail, or work again.
    pub(crate) fn fail_open(&self, fail: bool) {
        self.faults.open.store(fail, Ordering::SeqCst);
    }

    /// Makes every later `write` fail, or work again.
    pub(crate) fn fail_write(&self, fail: bool) {
        self.faults.write.store(fail, Ordering::SeqCst);
    }

    /// How many arena memories the fake device has opened so far.
    #[must_use]
    pub(crate) fn opened(&self) -> u64 {
        self.faults.opened.load(Ordering::SeqCst)
    }
}

impl Device for FakeDevice {
    fn tier(&self) -> &'static str {
        "fake"
    }

    fn open(&self, _label: &str, size_bytes: u64) -> Result<Arc<dyn Memory>, TierError> {
        if self.faults.open.load(Ordering::SeqCst) {
            return Err(injected_error("open"));
        }
        self.faults.opened.fetch_add(1, Ordering::SeqCst);
        Ok(Arc::new(FakeMemory {
            size_bytes,
            pages: Mutex::new(BTreeMap::new()),
            faults: Arc::clone(&self.faults),
        }))
    }
}

#[derive(Debug)]
struct FakeMemory {
    size_bytes: u64,
    pages: Mutex<BTreeMap<u64, Vec<u8>>>,
    faults: Arc<Faults>,
}

impl FakeMemory {
    /// Calls `visit` with each byte's page and its offset in that page.
    fn each(offset: u64, len: u64, mut visit: impl FnMut(u64, usize)) {
        for at in offset..offset + len {
            let within = to_usize(at % FAKE_PAGE_BYTES);
            visit(at / FAKE_PAGE_BYTES, within);
        }
    }
}

impl Memory for FakeMemory {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read(self: Arc<Self>, offset: u64, len: u64) -> Result<Bytes, TierError> {
        check_range(offset, len, self.size_bytes)?;
        let pages = self.pages.lock();
        let mut bytes = Vec::new();
        Self::each(offset, len, |page, within| {
            let byte = pages.get(&page).and_then(|page| page.get(within));
            bytes.push(byte.copied().unwrap_or(0));
        });
        Ok(Bytes::from(bytes))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), TierError> {
        if self.faults.write.load(Ordering::SeqCst) {
            return Err(injected_error("write"));
        }
        let len = to_u64(bytes.len());
        check_range(offset, len, self.size_bytes)?;
        let mut pages = self.pages.lock();
        let mut from = bytes.iter();
        let page_len = to_usize(FAKE_PAGE_BYTES);
        Self::each(offset, len, |page, within| {
            let page = pages.entry(page).or_insert_with(|| vec![0; page_len]);
            if let (Some(to), Some(byte)) = (page.get_mut(within), from.next()) {
                *to = *byte;
            }
        });
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), TierError> {
        check_range(offset, len, self.size_bytes)?;
        let mut pages = self.pages.lock();
        Self::each(offset, len, |page, within| {
            if let Some(byte) = pages.get_mut(&page).and_then(|page| page.get_mut(within)) {
                *byte = 0;
            }
        });
        pages.retain(|_, page| page.iter().any(|byte| *byte != 0));
        Ok(())
    }

    fn resident_bytes(&self) -> Result<u64, TierError> {
        let pages = to_u64(self.pages.lock().len());
        Ok(pages * FAKE_PAGE_BYTES)
    }
}

fn injected_error(action: &'static str) -> TierError {
    TierError::Io {
        action,
        source: std::io::Error::other("the fake device was told to fail"),
    }
}
