//! Writes the demo's entries and checks what is read back against the expected values.

use std::cell::Cell;
use std::time::Duration;

use super::client::{DemoClient, EntryFailure};

/// The error code of a write whose outcome is unknown.
const UNKNOWN: &str = "outcome_unknown";
/// The error code of a request that no node could serve within the node's own wait; nothing was changed.
const UNAVAILABLE: &str = "entry_unavailable";
/// How long a request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The demo's test entries, addressed by index, with the value that each is expected to have.
pub(super) struct Entries {
    expected: Vec<Expected>,
    writes: u64,
    retries: Cell<u64>,
}

/// The expected state of an entry.
struct Expected {
    name: String,
    /// The last acknowledged value.
    value: String,
    /// The value that a write of unknown outcome may have stored.
    in_doubt: Option<String>,
}

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    /// The write was acknowledged.
    Done,
    /// The write's outcome was unknown; the entry was read and found valid, and the write was repeated.
    DoneAgain,
}

/// Why an entry check failed.
#[derive(Debug)]
pub(super) enum EntryCheckError {
    /// The entry is lost, or has a value that was not written.
    Wrong(String),
    /// The node did not respond, or refused the request.
    Failed(String),
}

impl From<EntryFailure> for EntryCheckError {
    fn from(failure: EntryFailure) -> Self {
        Self::Failed(failure.message)
    }
}

impl Entries {
    /// Creates `count` entries, none of which is written yet.
    pub(super) fn new(count: usize) -> Self {
        let expected = (0..count).map(|number| Expected {
            name: format!("demo-{number}"),
            value: String::new(),
            in_doubt: None,
        });
        Self {
            expected: expected.collect(),
            writes: 0,
            retries: Cell::new(0),
        }
    }

    /// The entries' names.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.expected.iter().map(|expected| expected.name.as_str())
    }

    /// Returns the number of entries.
    pub(super) const fn len(&self) -> usize {
        self.expected.len()
    }

    /// Returns the number of retries after `entry_unavailable`.
    pub(super) const fn retries(&self) -> u64 {
        self.retries.get()
    }

    /// Writes a new, unique value to an entry.
    pub(super) async fn write(
        &mut self,
        number: usize,
        client: &DemoClient,
    ) -> Result<WriteOutcome, EntryCheckError> {
        self.writes += 1;
        let value = format!("value {}", self.writes);
        let retries = &self.retries;
        let Some(expected) = self.expected.get_mut(number) else {
            return Ok(WriteOutcome::Done);
        };
        match put(client, retries, &expected.name, &value).await {
            Ok(()) => {
                expected.written(value);
                return Ok(WriteOutcome::Done);
            }
            // The owner failed during the write. A client reads before it writes again.
            Err(failure) if failure.code == UNKNOWN => expected.in_doubt = Some(value),
            Err(failure) => {
                expected.in_doubt = Some(value);
                return Err(failure.into());
            }
        }
        expected.check(get(client, retries, &expected.name).await?)?;
        let value = format!("value {} again", self.writes);
        put(client, retries, &expected.name, &value).await?;
        expected.written(value);
        Ok(WriteOutcome::DoneAgain)
    }

    /// Reads an entry through a node and compares it with the expected value.
    pub(super) async fn read(
        &self,
        number: usize,
        client: &DemoClient,
    ) -> Result<(), EntryCheckError> {
        let Some(expected) = self.expected.get(number) else {
            return Ok(());
        };
        expected.check(get(client, &self.retries, &expected.name).await?)
    }
}

async fn put(
    client: &DemoClient,
    retries: &Cell<u64>,
    name: &str,
    value: &str,
) -> Result<(), EntryFailure> {
    with_retries(client, retries, async || {
        client.put_entry(name, value).await
    })
    .await
}

async fn get(
    client: &DemoClient,
    retries: &Cell<u64>,
    name: &str,
) -> Result<Option<String>, EntryFailure> {
    with_retries(client, retries, async || client.entry(name).await).await
}

/// Sends a request, and retries as a client would while the entry is temporarily unavailable and nothing was changed.
async fn with_retries<T>(
    client: &DemoClient,
    retries: &Cell<u64>,
    request: impl AsyncFn() -> Result<T, EntryFailure>,
) -> Result<T, EntryFailure> {
    let deadline = client.clock().deadline(RETRY_TIMEOUT);
    loop {
        match request().await {
            Err(failure)
                if failure.code == UNAVAILABLE && !deadline.passed(client.clock().now()) =>
            {
                retries.set(retries.get() + 1);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

impl Expected {
    fn written(&mut self, value: String) {
        self.value = value;
        self.in_doubt = None;
    }

    fn check(&self, found: Option<String>) -> Result<(), EntryCheckError> {
        let Self {
            name,
            value,
            in_doubt,
        } = self;
        match found {
            Some(found) if found == *value || in_doubt.as_ref() == Some(&found) => Ok(()),
            // No write has been acknowledged yet.
            None if value.is_empty() => Ok(()),
            None => Err(EntryCheckError::Wrong(format!("the entry {name} is lost"))),
            Some(found) => Err(EntryCheckError::Wrong(format!(
                "the entry {name} is {found:?}, but {value:?} was written"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn entry_must_have_its_acknowledged_or_in_doubt_value() {
        let mut expected = Expected {
            name: "demo-0".to_owned(),
            value: String::new(),
            in_doubt: None,
        };
        let some = |text: &str| Some(text.to_owned());
        assert!(expected.check(None).is_ok(), "it was never written");
        expected.written("one".to_owned());
        assert!(expected.check(some("one")).is_ok());
        assert_matches!(expected.check(None), Err(EntryCheckError::Wrong(_)));
        assert_matches!(expected.check(some("two")), Err(EntryCheckError::Wrong(_)));
        expected.in_doubt = some("two");
        assert!(expected.check(some("one")).is_ok());
        assert!(expected.check(some("two")).is_ok());
        expected.written("three".to_owned());
        assert!(
            expected.check(some("two")).is_err(),
            "doubt ends with a write"
        );
    }
}
