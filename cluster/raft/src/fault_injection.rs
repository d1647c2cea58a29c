//! Fault injection for the tests of other crates.

use bytes::Bytes;

use crate::Consensus;
use crate::types::Batch;

impl Consensus {
    /// Appends a log entry that only a newer build could read, which stops Raft for good. Returns whether it was applied.
    pub async fn append_unreadable_entry(&self) -> bool {
        match Batch::new(Bytes::from_static(&[b'U', b'M', 255, 255, 0, 0])) {
            Ok(entry) => self.inner.raft.client_write(entry).await.is_ok(),
            Err(_) => false,
        }
    }
}
