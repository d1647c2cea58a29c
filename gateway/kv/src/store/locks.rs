//! Commits changes in several slots: writes a pending record, locks the keys that change, checks the others, and commits by changing
//! the record. It never waits for another transaction's outcome while it holds a lock.

use std::collections::BTreeMap;
use std::time::Duration;

use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryCall, EntryError, EntryFound, EntryOptions, EntryReply, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

use super::commit::{CONFLICT, conflict_as_attempt};
use super::format::{Id, Lock, PART_BYTES, Parts, Record, State, is_guarded, list_name};
use super::{
    Attempt, BATCH_BYTES, BATCH_CALLS_MAX, Change, Content, Moment, Name, Old, RECORDS, Step,
    Store, Terms, Written, too_large,
};

/// How much longer than their key the parts of a value live.
pub(crate) const PARTS_GRACE_MS: i64 = 10_000;
/// The size up to which appends may grow an entry. A lock can hold two such values and the longest name.
pub(crate) const HEAD_BYTES_MAX: usize = 448 << 10;
/// How often a lock is tried on a key that keeps changing.
const LOCK_TRIES_MAX: u32 = 16;

/// A transaction that has a record.
pub(crate) struct Locked {
    pub(crate) id: Id,
    /// The record as it is stored, and its version.
    record: Record,
    version: u64,
    /// The record with all of its keys.
    whole: Record,
    held: Vec<Held>,
    may_repeat: bool,
    /// Whether a key was locked at another version than the one that was read.
    has_changed: bool,
    /// Whether a lock or a part may have been written although its call failed.
    is_in_doubt: bool,
}

/// A lock, without the old value.
struct Held {
    name: Name,
    version: u64,
    /// For an append, this has the whole new value.
    change: Change,
}

fn adds_data(step: &Step) -> bool {
    let old = step.old.as_ref();
    match &step.change {
        Change::Keep | Change::Delete => false,
        Change::Put(new) => old.is_none_or(|old| {
            new.bytes.len() > old.length + old.parts().map_or(0, |it| it.length)
                || new.class != old.content.class
        }),
        Change::PutInParts(_) | Change::Append(_) => true,
    }
}

/// Whether a lock can hold a step's old and new value.
fn fits(step: &Step) -> bool {
    let new_length = match &step.change {
        Change::Keep => step.old_length(),
        Change::Delete | Change::Append(_) => return true,
        // A reference to parts fits beside the largest entry.
        Change::Put(new) | Change::PutInParts(new) if is_guarded(&new.bytes) => return true,
        Change::Put(new) | Change::PutInParts(new) => new.bytes.len(),
    };
    step.name.1.len() + step.old_length() + new_length <= RECORD_BYTES_MAX
}

/// Maps an unknown outcome to a conflict. No write in doubt can take effect until the record is committed, so the transaction may
/// be retried.
const fn before_commit(error: EntryError) -> EntryError {
    match error {
        EntryError::OutcomeUnknown(_) => CONFLICT,
        other => other,
    }
}

impl Store<'_> {
    pub(super) async fn commit_with_locks(
        &self,
        steps: Vec<Step>,
        terms: Terms,
    ) -> Result<Attempt, Problem> {
        let (mut locks, checks): (Vec<_>, Vec<_>) = steps
            .into_iter()
            .partition(|step| step.change != Change::Keep || terms.locks_reads && fits(step));
        if locks.is_empty() {
            let checked = self.check(checks).await;
            return conflict_as_attempt(checked.map(|()| Attempt::Committed(Written::new())));
        }
        let (mut transaction, mut calls) = self.plan(&mut locks, terms);
        let lists = transaction.record.split();
        for (index, list) in lists.into_iter().enumerate() {
            let value = list.encode();
            let options = EntryOptions::kept(None);
            calls.push((
                list_name(&transaction.id, index),
                EntryCall::Put { value, options },
            ));
        }
        let pending = transaction.record.encode();
        if pending.len() + size_of::<Id>() > RECORD_BYTES_MAX {
            return Err(too_large());
        }
        let entries = &self.durable_entries();
        let store = Store { entries, ..*self };
        let domain = self.domain(RECORDS)?;
        let options = EntryOptions::kept(None);
        match entries
            .put(&domain, &transaction.id, pending, options, self.deadline)
            .await
        {
            Ok(version) => transaction.version = version,
            Err(error) => return conflict_as_attempt(Err(before_commit(error))),
        }
        let prepared = match store.prepare(&mut transaction, calls, locks).await {
            Ok(()) if transaction.has_changed => return Ok(Attempt::Locked(Box::new(transaction))),
            Ok(()) => store.check(checks).await,
            failed => failed,
        };
        conflict_as_attempt(store.conclude(transaction, prepared).await)
    }

    /// Commits a locked transaction if its commands, run again under the locks, gave `steps` with the same effect. Otherwise aborts it.
    pub(crate) async fn resume(
        &self,
        transaction: Box<Locked>,
        steps: Option<Vec<Step>>,
    ) -> Result<Attempt, Problem> {
        let mut locked =
            BTreeMap::from_iter(transaction.held.iter().map(|it| (&it.name, &it.change)));
        let mut checks = Vec::new();
        let mut is_same = steps.is_some();
        for step in steps.into_iter().flatten() {
            match (locked.remove(&step.name), &step.change) {
                (None, Change::Keep) => checks.push(step),
                (Some(Change::Keep | Change::Delete), Change::Keep | Change::Delete)
                    if step.old.is_none() => {}
                (held, change) => is_same &= held == Some(change),
            }
        }
        let entries = &self.durable_entries();
        let store = Store { entries, ..*self };
        let checked = if is_same && locked.into_values().all(|it| *it == Change::Keep) {
            store.check(checks).await
        } else {
            Err(CONFLICT)
        };
        conflict_as_attempt(store.conclude(*transaction, checked).await)
    }

    /// Moves the new values that need it into parts. Returns the transaction, and the calls that write those.
    fn plan(&self, locks: &mut [Step], terms: Terms) -> (Locked, Vec<(Name, EntryCall)>) {
        let id = uuid::Uuid::new_v4().into_bytes();
        let mut calls = Vec::new();
        let mut record = Record {
            state: State::Pending,
            began: self.now_ms(),
            uses_reserve: !locks.iter().any(adds_data),
            keys: Vec::with_capacity(locks.len()),
        };
        let mut may_repeat = terms.may_repeat;
        for (index, step) in locks.iter_mut().enumerate() {
            let fits = fits(step);
            let new_parts = match &mut step.change {
                Change::Put(new) if fits && !is_guarded(&new.bytes) => None,
                Change::Put(new) | Change::PutInParts(new) => {
                    Some(self.split(new, id, index, &mut calls))
                }
                _ => None,
            };
            // The lock has these in another form, which a second run could not be compared with.
            may_repeat &= new_parts.is_none() && !matches!(step.change, Change::Append(_));
            record
                .keys
                .push((step.name.clone(), [step.replaced_parts(), new_parts]));
        }
        let transaction = Locked {
            id,
            whole: record.clone(),
            record,
            version: 0,
            held: Vec::with_capacity(locks.len()),
            may_repeat,
            has_changed: false,
            is_in_doubt: false,
        };
        (transaction, calls)
    }

    /// Moves a value into parts, which `calls` will write.
    fn split(
        &self,
        content: &mut Content,
        id: Id,
        index: usize,
        calls: &mut Vec<(Name, EntryCall)>,
    ) -> Parts {
        let length = content.bytes.len();
        let parts = Parts { id, index, length };
        let whole = std::mem::replace(&mut content.bytes, parts.encode());
        for (name, chunk) in parts.names().zip(whole.chunks(PART_BYTES)) {
            let part = Content {
                bytes: whole.slice_ref(chunk),
                class: content.class,
                expires: content.expires.map(|at| at.saturating_add(PARTS_GRACE_MS)),
            };
            calls.push((name, self.write(Some(part), OnlyIf::Always)));
        }
        parts
    }

    /// Writes the parts and the lists, and takes the locks.
    async fn prepare(
        &self,
        transaction: &mut Locked,
        calls: Vec<(Name, EntryCall)>,
        locks: Vec<Step>,
    ) -> Result<(), EntryError> {
        let results = self.each(calls).await;
        transaction.is_in_doubt = results
            .iter()
            .any(|it| matches!(it, Err(EntryError::OutcomeUnknown(_))));
        results.into_iter().try_for_each(|it| it.map(drop))?;
        let mut locks = locks.into_iter().peekable();
        while locks.peek().is_some() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_CALLS_MAX
                && bytes < BATCH_BYTES
                && let Some(step) = locks.next()
            {
                bytes += step.old_length();
                batch.push(step);
            }
            self.lock(transaction, batch).await?;
        }
        Ok(())
    }

    async fn lock(&self, transaction: &mut Locked, mut steps: Vec<Step>) -> Result<(), EntryError> {
        for tries in 0..LOCK_TRIES_MAX {
            let is_unread =
                |step: &Step| tries > 0 || step.old.as_ref().is_some_and(|it| !it.is_whole());
            let names = Vec::from_iter(
                steps
                    .iter()
                    .filter(|it| is_unread(it))
                    .map(|it| it.name.clone()),
            );
            let mut meets_lock = false;
            let found = self.peek(&names).await?;
            for (step, found) in steps.iter_mut().filter(|it| is_unread(it)).zip(found) {
                meets_lock |= !transaction.refresh(step, found, self.began)?;
            }
            if meets_lock {
                tokio::time::sleep(Duration::from_millis(tries.into())).await;
                continue;
            }
            let calls = steps
                .iter_mut()
                .map(|step| transaction.lock_call(step))
                .collect();
            let results = self.each(calls).await;
            let mut failure = Ok(());
            for (step, result) in std::mem::take(&mut steps).into_iter().zip(results) {
                transaction.is_in_doubt |= matches!(result, Err(EntryError::OutcomeUnknown(_)));
                match result {
                    Ok(EntryReply::Written(version)) => {
                        let Step { name, change, .. } = step;
                        transaction.held.push(Held {
                            name,
                            version,
                            change,
                        });
                    }
                    Err(EntryError::Conflict { .. }) if transaction.may_repeat => steps.push(step),
                    other => failure = failure.and(Err(other.err().unwrap_or(CONFLICT))),
                }
            }
            if failure.is_err() || steps.is_empty() {
                return failure;
            }
        }
        Err(CONFLICT)
    }

    /// Commits a transaction if it is prepared, aborts it if not, and cleans up.
    async fn conclude(
        &self,
        mut transaction: Locked,
        prepared: Result<(), EntryError>,
    ) -> Result<Attempt, EntryError> {
        let id = transaction.id;
        let mut version = transaction.version;
        let mut result = prepared.map_err(before_commit);
        if result.is_ok() {
            let record = transaction.record.clone();
            result = match self.decide(&id, version, record, State::Committed).await {
                Ok(decided) => decided.map(|it| version = it).ok_or(CONFLICT),
                // Only the record has the outcome, so the locks are left for readers to resolve.
                Err(error @ EntryError::OutcomeUnknown(_)) => return Err(error),
                Err(error) => Err(error),
            };
        }
        transaction.whole.state = result.map_or(State::Aborted, |()| State::Committed);
        // Readers can then release a large transaction's locks themselves, without waiting for the clean-up.
        if result.is_err()
            && (transaction.is_in_doubt || transaction.record.listed_keys().is_some())
        {
            let decided = self
                .decide(&id, version, transaction.record.clone(), State::Aborted)
                .await;
            version = decided.ok().flatten().unwrap_or(version);
        }
        let mut written = Written::new();
        if let Err(error) = self.clean_up(transaction, version, &mut written).await {
            tracing::debug!(%error, "a transaction's locks are left to their readers");
        }
        result.map(|()| Attempt::Committed(written))
    }

    async fn clean_up(
        &self,
        transaction: Locked,
        version: u64,
        written: &mut Written,
    ) -> Result<(), EntryError> {
        let id = transaction.id;
        let state = transaction.whole.state;
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for Held {
            name,
            version,
            change,
        } in transaction.held
        {
            match change {
                _ if state == State::Aborted => unknown.push(name),
                Change::Keep => unknown.push(name),
                Change::Delete => known.push((name, version, None)),
                Change::Put(new) | Change::PutInParts(new) | Change::Append(new) => {
                    known.push((name, version, Some(new)))
                }
            }
        }
        let is_first =
            self.release(known, written).await? & self.release_found(&id, &unknown, state).await?;
        // Another caller's release may not be synced yet.
        let is_over = !transaction.is_in_doubt && (is_first || !self.is_durable());
        self.discard_unused(&transaction.whole).await?;
        if is_over {
            self.remove_record(&id, version, &transaction.record)
                .await?;
        }
        Ok(())
    }
}

impl Locked {
    /// Gives a step what its key holds now. Returns false if that is another transaction's lock.
    fn refresh(
        &mut self,
        step: &mut Step,
        found: Option<EntryFound>,
        from: Moment,
    ) -> Result<bool, EntryError> {
        if let Some((old, found)) = step
            .old
            .as_mut()
            .zip(found.as_ref())
            .filter(|it| it.0.version == it.1.version)
        {
            old.content.bytes = found.value.clone();
            return Ok(true);
        }
        if !self.may_repeat {
            return Err(CONFLICT);
        }
        if found
            .as_ref()
            .is_some_and(|it| Lock::of(&it.value).is_some())
        {
            return Ok(false);
        }
        let recorded = step.replaced_parts();
        step.version = found.as_ref().map(|it| it.version);
        step.old = found.map(|it| Old::of(it, from));
        self.has_changed = true;
        (step.replaced_parts() == recorded && fits(step))
            .then_some(true)
            .ok_or(CONFLICT)
    }

    fn lock_call(&self, step: &mut Step) -> (Name, EntryCall) {
        let old = step.old.as_ref().map(|it| it.content.clone());
        if let (Change::Append(new), Some(old)) = (&mut step.change, &old) {
            new.bytes = [&*old.bytes, &new.bytes].concat().into();
        }
        let new = match &step.change {
            Change::Keep => old.clone(),
            Change::Delete => None,
            Change::Put(new) | Change::PutInParts(new) | Change::Append(new) => Some(new.clone()),
        };
        let value = Lock {
            id: self.id,
            old,
            new,
        }
        .encode(self.record.uses_reserve);
        let mut options = EntryOptions::kept(None);
        options.only_if = step.version.map_or(OnlyIf::Absent, OnlyIf::Version);
        (step.name.clone(), EntryCall::Put { value, options })
    }
}
