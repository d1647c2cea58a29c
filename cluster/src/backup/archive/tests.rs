//! Tests of the archive format: its golden file, and damaged and hostile input.

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use ultrakv_cache::BlockLayout;
use ultrakv_cluster_protocol::metadata::Secret;

use super::*;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/backup/archive/v2.ukvb");
const KEY: [u8; 32] = [1; 32];
const ENTRY: EntryRecord = EntryRecord {
    domain: 0,
    namespace: [2; 16],
    name_bytes: 4,
    is_kept: true,
    expires_unix_ms: Some(9_000),
};
const BLOCK: BlockRecord = BlockRecord {
    domain: 0,
    key: KEY,
    run: [3; 32],
    parent: Some([4; 32]),
    depth: 5,
    pin: PinKind::Soft,
    expires_unix_ms: None,
};

fn manifest() -> Box<Manifest> {
    let service = ServiceRecord {
        name: "chat".to_owned(),
        strategy: Some("lru".to_owned()),
        options: StrategyOptions::default(),
        quota: Some(QuotaRecord::default()),
    };
    let domain = DomainRecord {
        sharing: Sharing::Alone("chat".to_owned()),
        keys: KeySource {
            secret: Secret::from_bytes([6; 32]),
            generation: 7,
        },
        services: vec![service],
        pins: vec![(
            KEY,
            PinRecord {
                bytes: 5,
                at_unix_ms: 500,
            },
        )],
    };
    let token = TokenRecord {
        name: "ci".to_owned(),
        scopes: BTreeSet::from(["chat:read".to_owned()]),
        expires_unix_ms: None,
        written_index: 8,
    };
    let mark = rmp_serde::to_vec(&([11_u8; 16], 12, 900)).unwrap();
    Box::new(Manifest {
        created_unix_ms: 1_000,
        cluster: ClusterId(9),
        domains: vec![domain],
        tokens: vec![(TokenDigest([10; 32]), token)],
        erasures: Some(vec![rmp_serde::from_slice(&mark).unwrap()]),
    })
}

fn header(data: &[u8]) -> BlockHeader {
    BlockHeader::seal(BlockLayout::OPAQUE, 1, &BlockKey::from_bytes(KEY), data)
}

/// Each record with the two parts of its payload.
fn records(block: &[u8]) -> Vec<(Record, Vec<u8>, Vec<u8>)> {
    vec![
        (Record::Manifest(manifest()), Vec::new(), Vec::new()),
        (Record::Entry(ENTRY), b"name".to_vec(), b"value".to_vec()),
        (
            Record::Block(BLOCK),
            header(block).encode().to_vec(),
            block.to_vec(),
        ),
        (Record::End { missed_blocks: 2 }, Vec::new(), Vec::new()),
    ]
}

fn encode(records: Vec<(Record, Vec<u8>, Vec<u8>)>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for (record, prefix, data) in records {
        encoder.write(&record, &prefix, data.into()).unwrap();
    }
    std::iter::from_fn(|| encoder.pop()).flatten().collect()
}

fn verify(bytes: &[u8], chunk_bytes: usize) -> Result<Summary, BackupError> {
    let mut verifier = Verifier::default();
    for chunk in bytes.chunks(chunk_bytes) {
        verifier.update(chunk)?;
    }
    verifier.finish()
}

/// Recomputes every checksum that can be found, as the author of a hostile archive would.
fn reseal(bytes: &mut [u8]) {
    let (mut start, mut end, mut seed) = (0, PREAMBLE_BYTES - CHECKSUM_BYTES, 0);
    while end + CHECKSUM_BYTES <= bytes.len() {
        seed = checksum(seed, &bytes[start..end]);
        start = end + CHECKSUM_BYTES;
        bytes[end..start].copy_from_slice(&seed.to_le_bytes());
        let Some(mut lengths) = bytes.get(start..start + LENGTHS_BYTES) else {
            return;
        };
        let length = u64::from(lengths.get_u32_le()) + u64::from(lengths.get_u32_le());
        end = start + LENGTHS_BYTES + usize::try_from(length).unwrap();
    }
}

/// Users' backups contain this format, so it must stay readable.
#[test]
fn version_2_is_written_and_read_as_its_golden_file() {
    let golden = std::fs::read(GOLDEN).unwrap();
    assert_eq!(encode(records(b"block")), golden);
    check_contents(&golden, manifest());
}

#[test]
fn version_1_is_read() {
    let mut manifest = manifest();
    manifest.erasures = None;
    check_contents(include_bytes!("v1.ukvb"), manifest);
}

fn check_contents(archive: &[u8], manifest: Box<Manifest>) {
    let mut verifier = Verifier::default();
    verifier.push(archive);
    let items: Vec<Item> = std::iter::from_fn(|| verifier.next_item().unwrap()).collect();
    let expected = [
        Item::Manifest(manifest),
        Item::Entry(ENTRY, "name".into(), "value".into()),
        Item::Block(Box::new(BLOCK), header(b"block"), "block".into()),
        Item::End,
    ];
    assert_eq!(items, expected);
    assert_eq!(verifier.finish().unwrap().missed_blocks, 2);
}

#[test]
fn a_block_may_span_chunks() {
    let bytes = encode(records(&vec![7; CHUNK_BYTES_MAX + 1]));
    assert_eq!(verify(&bytes, 4_096).unwrap().blocks, 1);
}

#[test]
fn a_newer_format_is_refused_as_such() {
    let mut bytes = encode(records(b"block"));
    bytes[MAGIC.len()] = 3;
    reseal(&mut bytes);
    assert_eq!(verify(&bytes, 1), Err(BackupError::Newer(3)));
}

#[test]
fn invalid_records_with_valid_checksums_are_refused() {
    let changes = [
        (0, Record::Entry(ENTRY)),
        (1, Record::Manifest(manifest())),
        (1, Record::Entry(EntryRecord { domain: 1, ..ENTRY })),
        (
            1,
            Record::Entry(EntryRecord {
                name_bytes: 10,
                ..ENTRY
            }),
        ),
        (1, Record::Block(BLOCK)),
        (2, Record::Block(BlockRecord { domain: 1, ..BLOCK })),
        (
            2,
            Record::Block(BlockRecord {
                key: [0; 32],
                ..BLOCK
            }),
        ),
        (3, Record::Manifest(manifest())),
    ];
    for (index, record) in changes {
        let mut changed = records(b"block");
        changed[index].0 = record;
        assert_eq!(
            verify(&encode(changed), 64).unwrap_err().code(),
            "backup_damaged"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_damage_is_found(at in any::<Index>(), mask in 1..=u8::MAX, chunk_bytes in 1_usize..700) {
        let mut bytes = encode(records(b"block"));
        let at = at.index(bytes.len());
        prop_assert!(verify(&bytes, chunk_bytes).is_ok());
        prop_assert!(verify(&bytes[..at], chunk_bytes).is_err());
        let longer = [bytes.as_slice(), &bytes[at..]].concat();
        prop_assert!(verify(&longer, chunk_bytes).is_err());
        bytes[at] ^= mask;
        prop_assert!(verify(&bytes, chunk_bytes).is_err());
    }

    #[test]
    fn hostile_archives_never_panic_and_chunking_changes_nothing(
        edits in prop::collection::vec(any::<(Index, u8)>(), 1..6),
        chunk_bytes in 1_usize..700,
    ) {
        let mut bytes = encode(records(b"block"));
        for (at, byte) in edits {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        reseal(&mut bytes);
        prop_assert_eq!(verify(&bytes, chunk_bytes), verify(&bytes, bytes.len()));
    }
}
