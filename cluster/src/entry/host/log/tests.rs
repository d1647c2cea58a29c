//! Tests of when an erasure rewrites the entry log, on real files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use ultrakv_cache::EntryClass;
use ultrakv_cluster_protocol::replica::{Change, Key, Version};

use super::*;

const SLOT: u16 = 5;

struct Fixture {
    folder: tempfile::TempDir,
    log: EntryLog,
}

fn namespace(user: u32) -> Namespace {
    xxhash_rust::xxh3::xxh3_128(&user.to_le_bytes()).to_le_bytes()
}

fn key(user: u32) -> Key {
    Key {
        domain: [[1; 16], namespace(user)].concat().try_into().unwrap(),
        name: Arc::from(&b"name"[..]),
    }
}

fn secret(user: u32) -> String {
    format!("the secret of user {user}.")
}

fn put(value: &[u8]) -> Change {
    Change::Put {
        value: value.into(),
        class: EntryClass::Kept,
        ttl_ms: None,
    }
}

fn write(key: Key, change: Change, is_staged: bool) -> LogRecord {
    let record = Record {
        version: Version(1),
        key,
        change,
    };
    LogRecord::Write {
        slot: SLOT,
        is_staged,
        record,
    }
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("entries"), []).unwrap();
        let fixture = Self::open(folder);
        fixture.log.append(LogRecord::Complete(SLOT, Epoch(1)));
        fixture
    }

    fn open(folder: tempfile::TempDir) -> Self {
        let journal = Journal::open(folder.path()).unwrap().unwrap();
        let mut image = LogImage::default();
        let replay = journal
            .read(|bytes| image.apply(&rmp_serde::from_slice(bytes).unwrap()) || !bytes.is_empty());
        replay.unwrap();
        let id = image.id(None);
        let log = EntryLog::new(
            journal,
            image,
            Marker::default(),
            id,
            None,
            BootId::from_u128(1),
        );
        Self { folder, log }
    }

    /// Stops the log, and returns its folder.
    fn close(self) -> tempfile::TempDir {
        assert!(self.log.flush());
        self.folder
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("entries")
    }

    fn put(&self, user: u32) {
        self.log
            .append(write(key(user), put(secret(user).as_bytes()), false));
    }

    fn delete(&self, user: u32) {
        self.log.append(write(key(user), Change::Delete, false));
    }

    fn has_secret(&self, user: u32) -> bool {
        assert!(self.log.flush());
        String::from_utf8_lossy(&fs::read(self.file()).unwrap()).contains(&secret(user))
    }

    fn request(&self, user: u32) -> bool {
        self.log
            .request_compaction_of(&BTreeSet::from([namespace(user)]), Deadline::NEVER)
    }

    /// Erases a user, and returns whether that replaced the file.
    fn erase(&self, user: u32) -> bool {
        let before = fs::File::open(self.file()).unwrap();
        self.request(user);
        assert!(self.log.compact_if_due());
        before.metadata().unwrap().ino() != fs::metadata(self.file()).unwrap().ino()
    }
}

#[test]
fn only_a_user_with_records_costs_a_rewrite_and_only_one() {
    let fixture = Fixture::new();
    (0..1_000).for_each(|user| fixture.put(user));
    // A cached entry is logged as a deletion, which changes nothing.
    fixture.delete(1_000);
    assert!((1_000..2_000).all(|user| !fixture.erase(user)));
    fixture.delete(7);
    assert!(fixture.has_secret(7));
    assert!(fixture.erase(7));
    assert!(!fixture.has_secret(7));
    assert!(!fixture.erase(7));
    assert!(fixture.erase(8), "its entry is in the snapshot");
}

#[test]
fn queued_staged_discarded_and_committed_records_are_found() {
    let fixture = Fixture::new();
    fixture.put(1);
    fixture.delete(1);
    assert!(fixture.erase(1));

    fixture.log.append(write(key(2), put(b"staged"), true));
    assert!(fixture.erase(2));
    fixture.log.append(LogRecord::Unstage(SLOT));
    assert!(fixture.erase(2));

    let parts = [(key(3), put(b"first")), (key(4), Change::Delete)];
    let group = [vec![1], rmp_serde::to_vec(&parts).unwrap()].concat();
    fixture
        .log
        .append(write(key(3).group(), put(&group), false));
    assert!(fixture.erase(4), "the commit has its name");
    fixture.log.append(LogRecord::Discard(SLOT));
    assert!(fixture.erase(3));
    assert!((1..=4).all(|user| !fixture.erase(user)));
}

#[test]
fn a_start_knows_the_file_only_if_it_could_rewrite_it() {
    let fixture = Fixture::new();
    fixture.put(1);
    fixture.put(2);
    fixture.delete(1);
    let folder = fixture.close();
    let obstacle = folder.path().join("entries.new");
    fs::create_dir(&obstacle).unwrap();
    let fixture = Fixture::open(folder);
    assert!(fixture.request(1));
    assert!(!fixture.log.compact_if_due());
    assert!(fixture.request(1), "a failed compaction forgets nothing");

    fs::remove_dir(obstacle).unwrap();
    let fixture = Fixture::open(fixture.close());
    assert!(!fixture.erase(1));
    assert!(!fixture.has_secret(1));
    assert!(fixture.erase(2));
}

#[test]
fn records_that_arrive_during_a_compaction_are_found() {
    let fixture = Fixture::new();
    let mut users = 0;
    for _ in 0..10 {
        let first = users;
        fixture.log.state.lock().is_compaction_requested = true;
        std::thread::scope(|scope| {
            let compaction = scope.spawn(|| fixture.log.compact_if_due());
            while !compaction.is_finished() {
                fixture.put(users);
                fixture.delete(users);
                users += 1;
            }
        });
        assert!(fixture.log.flush());
        let file = fs::read(fixture.file()).unwrap();
        let file = String::from_utf8_lossy(&file);
        for rest in file.split("the secret of user ").skip(1) {
            let user = rest.split_once('.').unwrap().0.parse().unwrap();
            assert!(user >= first && fixture.request(user));
        }
    }
}

#[test]
fn a_record_that_arrives_after_the_erasure_is_removed_by_the_second_check() {
    let fixture = Fixture::new();
    assert!(!fixture.erase(1));
    fixture.put(1);
    fixture.delete(1);
    for is_due in [false, true] {
        fixture.log.request_scheduled_compaction(|_| is_due);
        assert!(fixture.log.compact_if_due());
        assert_eq!(fixture.has_secret(1), !is_due);
    }
}
