//! Files with arbitrary edits, also with their checksums recomputed. `tests/show/fuzzers/storage-fuzz` runs ten million cases.

use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::format::{HEADER_BYTES, ROW_BYTES};

static BLOCKS: LazyLock<[(Record, Vec<u8>); 2]> =
    LazyLock::new(|| [block(0, 0, 30), block(1, 0, 40)]);

/// The name and bytes of each file of an intact folder.
static FILES: LazyLock<Vec<(String, Vec<u8>)>> = LazyLock::new(|| {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    BLOCKS.iter().for_each(|block| write(&store, block.clone()));
    let files = storage.list().unwrap().into_iter();
    let read = |(name, _): (String, u64)| {
        let mut copy = Vec::new();
        storage.damage(&name, |bytes| copy.clone_from(bytes));
        (name, copy)
    };
    files.map(read).collect()
});

fn reseal(index: &mut [u8]) {
    let rows = index[HEADER_BYTES..]
        .as_chunks_mut::<ROW_BYTES>()
        .0
        .iter_mut();
    for (bytes, row) in rows.zip(0..) {
        let seed = Position { segment: 1, row }.seed();
        let sealed = crate::format::seal(bytes[..ROW_BYTES - 8].to_vec(), seed);
        bytes.copy_from_slice(&sealed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn hostile_segments_never_panic_or_give_wrong_bytes(
        edits in prop::collection::vec(any::<(Index, Index, u8)>(), 1..5),
        is_resealed: bool,
        cut in prop::option::weighted(0.1, any::<(Index, Index)>()),
    ) {
        let mut files = FILES.clone();
        for (file, at, byte) in edits {
            *at.get_mut(&mut file.get_mut(&mut files).1) = byte;
        }
        if is_resealed {
            let index = files.iter_mut().find(|(name, _)| name.ends_with(".index"));
            reseal(&mut index.unwrap().1);
        }
        if let Some((file, at)) = cut {
            let bytes = &mut file.get_mut(&mut files).1;
            bytes.truncate(at.index(bytes.len()));
        }
        let storage = Arc::new(Simulated::default());
        for (name, bytes) in &files {
            storage.write(name, 0, &[bytes]).unwrap();
        }
        let store = start(&storage, MIB);
        for record in store.list(0, 8).0 {
            if let Some((_, payload)) = store.read(&record.key, NOW) {
                let written = BLOCKS.iter().find(|(written, _)| written.key == record.key);
                prop_assert_eq!(written.map(|(_, payload)| payload), Some(&payload));
            }
        }
        store.maintain(NOW);
    }
}
