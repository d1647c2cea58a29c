//! The allocator, mimalloc, and the measures that keep its resident memory close to the memory in use.

use std::time::Duration;

use rustix::mm::{Advice, madvise};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PURGE_EVERY: Duration = Duration::from_secs(2);

/// Keeps transparent huge pages off the heap, unless `MIMALLOC_ALLOW_THP` is set. Must run before anything else requests them.
///
/// The variable and mimalloc's feature `no_thp` would turn them off for the whole process, and so for the block arenas.
pub(crate) fn avoid_huge_pages() {
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_some() {
        return;
    }
    // This allocates, so mimalloc has started: from now on the option only affects its new mappings.
    let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap_or_default();
    mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, 0);
    for (start, end) in advised_huge(&mappings) {
        let address = std::ptr::without_provenance_mut(start);
        #[expect(unsafe_code, reason = "madvise has no safe wrapper")]
        // SAFETY: this advice changes neither the contents nor the validity of any memory.
        let _only_advice = unsafe { madvise(address, end - start, Advice::LinuxNoHugepage) };
    }
}

/// The address ranges in a `smaps` file that are marked with `MADV_HUGEPAGE`.
fn advised_huge(mappings: &str) -> impl Iterator<Item = (usize, usize)> {
    let hex = |digits: &str| usize::from_str_radix(digits, 16).ok();
    let mut range = None;
    mappings.lines().filter_map(move |line| {
        let mut fields = line.split(' ');
        let first = fields.next()?;
        if let Some((start, end)) = first.split_once('-') {
            range = hex(start).zip(hex(end));
        }
        range.filter(|_| first == "VmFlags:" && fields.any(|flag| flag == "hg"))
    })
}

/// Returns memory to the system as soon as it is freed, unless `MIMALLOC_PURGE_DELAY` is set. That is slower, but many large uploads
/// otherwise leave more freed memory resident than their buffers hold.
pub(crate) fn purge_at_once() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
}

/// Returns free memory to the system: all of it now, and later what has been free for some seconds. By itself, mimalloc does so
/// only while the process allocates.
pub(crate) async fn purge() -> ! {
    mimalloc::collect(true);
    loop {
        tokio::time::sleep(PURGE_EVERY).await;
        mimalloc::collect(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mappings_with_the_advice_are_found() {
        let mappings = "1000-3000 rw-p 0 00:00 0\nRss: 8 kB\nVmFlags: rd wr hg \n4000-5000 r--p 0 00:00 0 /a-b hg\nVmFlags: rd nh \n";
        assert_eq!(
            advised_huge(mappings).collect::<Vec<_>>(),
            [(0x1000, 0x3000)]
        );
    }
}
