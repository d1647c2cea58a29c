//! Single flight: identical concurrent requests are computed once.
//!
//! A **flight** is one computation, its growing text, and the requests that wait for it. The text is kept in one buffer rather
//! than sent through a channel. A late follower reads it from the start, a slow reader gets several pieces merged without
//! delaying the others, and memory use does not depend on the number of readers. A relayed response keeps only its beginning, and
//! that only while others may join. After that it drops what all have read, and waits for a reader that falls far behind.
//!
//! Each waiting request holds a [`Subscription`]; the computation holds the [`Lead`]. When the last subscription is dropped, the
//! flight is *abandoned*: it can no longer be joined, and the lead stops and frees its thread. If the lead is dropped without an
//! outcome (its task panicked or was aborted), every subscription fails with [`ProcessError::Lost`], so none waits for ever.
//!
//! Flights never cross domains, because their keys are derived in the caller's domain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::backend::ResponseHead;
use crate::process::error::ProcessError;
use crate::process::output::{CacheUse, ModelOutput};

/// A relayed response can be joined until it has this many bytes.
const JOINABLE_BYTES_MAX: usize = 64 << 10;
/// A relayed response waits while its slowest reader lacks more bytes than this.
const UNREAD_BYTES_MAX: usize = 256 << 10;
/// The capacity that a relayed response's buffer keeps beyond its content.
const SPARE_BYTES_MAX: usize = 4 << 10;

/// Identifies a flight, the one computation that identical concurrent requests share: a request digest under the caller's domain.
pub(crate) type FlightKey = [u8; 32];

/// How a flight, the computation that identical requests share, ended.
pub(crate) type FlightOutcome = Result<FlightResult, ProcessError>;

/// The result that a finished flight gives to all its subscribers.
#[derive(Debug, Clone)]
pub(crate) struct FlightResult {
    /// The output of the shared computation.
    pub(crate) output: Arc<ModelOutput>,
    /// What the cache contributed to computing the response.
    pub(crate) cache: CacheUse,
    /// The time to the first token, counted from the arrival of the leading request.
    pub(crate) first_token_us: u64,
}

impl FlightResult {
    pub(super) fn computed(output: ModelOutput, first_token_us: u64) -> Self {
        let cache = if output.reused_tokens > 0 {
            CacheUse::Prefix
        } else {
            CacheUse::None
        };
        Self {
            output: Arc::new(output),
            cache,
            first_token_us,
        }
    }
}

/// The next event that a subscriber of a running generation sees.
#[derive(Debug, Clone)]
pub(crate) enum Progress {
    /// The next piece of generated text, or of a relayed body.
    Delta(Vec<u8>),
    /// The final result of the generation; nothing follows.
    Done(FlightResult),
}

/// The table of flights in progress. Cheap to clone; clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flights {
    table: Arc<Mutex<BTreeMap<FlightKey, Arc<Flight>>>>,
}

/// One computation and its readers.
#[derive(Debug)]
struct Flight {
    log: Mutex<Log>,
    abandoned: CancellationToken,
    /// Notified when the log has more for the subscriptions.
    written: Notify,
    /// Notified when a subscription has read more, or is gone.
    read: Notify,
}

/// The computation's output so far.
#[derive(Debug, Default)]
struct Log {
    bytes: Vec<u8>,
    /// The bytes before `bytes`, which all have read.
    dropped: usize,
    outcome: Option<FlightOutcome>,
    head: Option<Arc<ResponseHead>>,
    /// How many bytes each subscription has read. They are added and removed only under the table's lock, so that no request joins a
    /// flight that is being abandoned.
    subscriptions: BTreeMap<u64, usize>,
}

/// The caller's role after joining a flight.
#[derive(Debug)]
pub(crate) enum Joined {
    /// The caller must compute the response for all identical requests.
    Lead(Lead, Subscription),
    /// An identical request is already computing the response.
    Follow(Subscription),
}

impl Flights {
    /// Joins the computation that identical requests with `key` share, or starts it.
    pub(crate) fn join(&self, key: FlightKey) -> Joined {
        let mut table = self.table.lock();
        if let Some(flight) = table.get(&key)
            && !flight.abandoned.is_cancelled()
        {
            return Joined::Follow(self.subscription(Some(key), flight));
        }
        let flight = Flight::new();
        table.insert(key, Arc::clone(&flight));
        let subscription = self.subscription(Some(key), &flight);
        Joined::Lead(self.lead(Some(key), flight), subscription)
    }

    /// Starts a flight that no other request can join.
    pub(crate) fn start_private(&self) -> (Lead, Subscription) {
        let flight = Flight::new();
        let subscription = self.subscription(None, &flight);
        (self.lead(None, flight), subscription)
    }

    /// The number of running computations that an equal request could join.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.table.lock().len()
    }

    /// The number of subscriptions to running computations that an equal request could join.
    #[cfg(test)]
    pub(super) fn subscriptions(&self) -> usize {
        self.table
            .lock()
            .values()
            .map(|flight| flight.log.lock().subscriptions.len())
            .sum()
    }

    fn subscription(&self, key: Option<FlightKey>, flight: &Arc<Flight>) -> Subscription {
        let subscriptions = &mut flight.log.lock().subscriptions;
        let number = subscriptions
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        subscriptions.insert(number, 0);
        Subscription {
            number,
            flight: Arc::clone(flight),
            flights: self.clone(),
            key,
        }
    }

    fn lead(&self, key: Option<FlightKey>, flight: Arc<Flight>) -> Lead {
        Lead {
            flight,
            flights: self.clone(),
            key,
        }
    }

    /// Removes a flight from the table, unless another has already replaced it.
    fn remove(table: &mut BTreeMap<FlightKey, Arc<Flight>>, key: FlightKey, flight: &Arc<Flight>) {
        if table
            .get(&key)
            .is_some_and(|current| Arc::ptr_eq(current, flight))
        {
            table.remove(&key);
        }
    }
}

impl Flight {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            log: Mutex::default(),
            abandoned: CancellationToken::new(),
            written: Notify::new(),
            read: Notify::new(),
        })
    }
}

/// The handle through which a shared computation publishes its output.
#[derive(Debug)]
pub(crate) struct Lead {
    flight: Arc<Flight>,
    flights: Flights,
    key: Option<FlightKey>,
}

impl Lead {
    /// Appends to the generated text that subscribers read. Never blocks.
    pub(crate) fn push(&self, delta: impl AsRef<[u8]>) {
        let delta = delta.as_ref();
        if !delta.is_empty() {
            self.flight.log.lock().bytes.extend_from_slice(delta);
            self.flight.written.notify_waiters();
        }
    }

    /// Records the beginning of a relayed response, without waking the readers.
    pub(crate) fn set_head(&self, head: ResponseHead) {
        self.flight.log.lock().head = Some(Arc::new(head));
    }

    /// Whether no other request can join the flight.
    pub(crate) const fn is_private(&self) -> bool {
        self.key.is_none()
    }

    /// Drops the bytes that no reader needs any more, and returns whether few enough are left to push more.
    pub(crate) fn has_capacity(&self) -> bool {
        let mut log = self.flight.log.lock();
        let Some(key) = self.key else {
            return log.bytes.len() <= UNREAD_BYTES_MAX;
        };
        if log.dropped == 0 {
            if log.bytes.len() <= JOINABLE_BYTES_MAX {
                return true;
            }
            drop(log);
            Flights::remove(&mut self.flights.table.lock(), key, &self.flight);
            log = self.flight.log.lock();
        }
        let read = log.subscriptions.values().min();
        let read = read.map_or(log.bytes.len(), |read| read - log.dropped);
        log.bytes.drain(..read);
        log.dropped += read;
        let unread = log.bytes.len();
        log.bytes.shrink_to(unread * 2 + SPARE_BYTES_MAX);
        unread <= UNREAD_BYTES_MAX
    }

    /// Waits for capacity. After `lag_max`, the readers that are far behind another lose the response.
    pub(crate) async fn capacity(&self, lag_max: Duration) {
        let has_capacity = || async {
            while !self.has_capacity() {
                self.flight.read.notified().await;
            }
        };
        while tokio::time::timeout(lag_max, has_capacity()).await.is_err() {
            let subscriptions = &mut self.flight.log.lock().subscriptions;
            let furthest = subscriptions.values().max().copied().unwrap_or(0);
            subscriptions.retain(|_, read| furthest - *read <= UNREAD_BYTES_MAX / 2);
        }
    }

    /// Ends the flight; later requests start a new one. Only the first outcome counts.
    pub(crate) fn finish(&self, outcome: FlightOutcome) {
        self.settle(outcome);
    }

    /// Whether every request that waited for the computation has left.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.flight.abandoned.is_cancelled()
    }

    /// Returns a token that is cancelled when all subscriptions have been dropped. It can be checked from any thread.
    pub(crate) fn abandoned(&self) -> CancellationToken {
        self.flight.abandoned.clone()
    }

    fn settle(&self, outcome: FlightOutcome) {
        if let Some(key) = self.key {
            Flights::remove(&mut self.flights.table.lock(), key, &self.flight);
        }
        self.flight.log.lock().outcome.get_or_insert(outcome);
        self.flight.written.notify_waiters();
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        self.settle(Err(ProcessError::Lost));
    }
}

/// The waiting side of a flight. Dropping it leaves the flight.
#[derive(Debug)]
pub(crate) struct Subscription {
    flight: Arc<Flight>,
    flights: Flights,
    key: Option<FlightKey>,
    number: u64,
}

impl Subscription {
    pub(crate) fn head(&self) -> Option<Arc<ResponseHead>> {
        self.flight.log.lock().head.clone()
    }

    /// The next piece of text, all that has accumulated since the last one, or the end.
    ///
    /// # Errors
    /// What the computation failed with, or [`ProcessError::Lost`] when it vanished.
    pub(crate) async fn next(&mut self) -> Result<Progress, ProcessError> {
        let flight = Arc::clone(&self.flight);
        loop {
            let written = flight.written.notified();
            if let Some(progress) = self.unread() {
                return progress;
            }
            written.await;
        }
    }

    /// Returns the generated text that this subscriber has not read yet, or else the final outcome; `None` if there is neither.
    pub(super) fn unread(&mut self) -> Option<Result<Progress, ProcessError>> {
        let log = &mut *self.flight.log.lock();
        let Some(read) = log.subscriptions.get_mut(&self.number) else {
            return Some(Err(ProcessError::Lost));
        };
        let delta = match self.key {
            Some(_) => log.bytes.get(*read - log.dropped..)?.to_vec(),
            None => std::mem::take(&mut log.bytes),
        };
        if delta.is_empty() {
            let outcome = log.outcome.clone();
            return outcome.map(|outcome| outcome.map(Progress::Done));
        }
        *read += delta.len();
        self.flight.read.notify_one();
        Some(Ok(Progress::Delta(delta)))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut table = self.flights.table.lock();
        let subscriptions = &mut self.flight.log.lock().subscriptions;
        subscriptions.remove(&self.number);
        if !subscriptions.is_empty() {
            self.flight.read.notify_one();
            return;
        }
        if let Some(key) = self.key {
            Flights::remove(&mut table, key, &self.flight);
        }
        // Cancelled under the table's lock: a join either counted itself before, or sees this.
        self.flight.abandoned.cancel();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::process::output::Finish;

    const KEY: FlightKey = [7; 32];

    fn flight_result(text: &str) -> FlightResult {
        let output = ModelOutput {
            text: text.to_owned(),
            prompt_tokens: 3,
            completion_tokens: 2,
            finish: Finish::Length,
            reused_tokens: 0,
        };
        FlightResult {
            output: Arc::new(output),
            cache: CacheUse::None,
            first_token_us: 0,
        }
    }

    fn lead(flights: &Flights) -> (Lead, Subscription) {
        match flights.join(KEY) {
            Joined::Lead(lead, subscription) => (lead, subscription),
            Joined::Follow(_) => panic!("a flight was in the air already"),
        }
    }

    fn follow(flights: &Flights) -> Subscription {
        match flights.join(KEY) {
            Joined::Follow(subscription) => subscription,
            Joined::Lead(..) => panic!("no flight was in the air"),
        }
    }

    async fn read_all(
        subscription: &mut Subscription,
    ) -> Result<(String, FlightResult), ProcessError> {
        let mut text = String::new();
        loop {
            match subscription.next().await? {
                Progress::Delta(delta) => text.push_str(str::from_utf8(&delta).unwrap()),
                Progress::Done(result) => return Ok((text, result)),
            }
        }
    }

    #[tokio::test]
    async fn a_reader_that_stops_does_not_hold_up_the_others() {
        let flights = Flights::default();
        let (lead, mut reading) = lead(&flights);
        let mut stopped = follow(&flights);
        lead.push(vec![b'x'; 2 * UNREAD_BYTES_MAX]);
        reading.next().await.unwrap();
        assert!(!lead.has_capacity());
        lead.capacity(Duration::from_millis(1)).await;
        lead.push("y");
        assert_matches!(reading.next().await, Ok(Progress::Delta(it)) if it == b"y");
        assert_matches!(stopped.next().await, Err(ProcessError::Lost));
    }

    #[tokio::test]
    async fn a_follower_that_joins_late_reads_everything() {
        let flights = Flights::default();
        let (lead, mut first) = lead(&flights);
        lead.push("ab");
        lead.push("");
        lead.push("cd");
        let mut second = follow(&flights);
        lead.push("ef");
        lead.finish(Ok(flight_result("abcdef")));
        for reader in [&mut first, &mut second] {
            let (text, result) = read_all(reader).await.unwrap();
            assert_eq!(text, "abcdef");
            assert_eq!(result.output.text, "abcdef");
        }
        assert_eq!(flights.len(), 0);
    }

    #[tokio::test]
    async fn the_flight_goes_on_while_any_follower_remains() {
        let flights = Flights::default();
        let (lead, first) = lead(&flights);
        let mut second = follow(&flights);
        drop(first);
        assert!(!lead.abandoned().is_cancelled());
        lead.push("still here");
        lead.finish(Ok(flight_result("still here")));
        assert_eq!(read_all(&mut second).await.unwrap().0, "still here");
    }

    #[tokio::test]
    async fn abandoned_flight_is_cancelled_and_cannot_be_joined() {
        let flights = Flights::default();
        let (old_lead, first) = lead(&flights);
        let second = follow(&flights);
        drop(second);
        drop(first);
        old_lead.abandoned().cancelled().await;
        let (new_lead, mut reader) = lead(&flights);
        // The old computation ends late; it must not affect the flight that replaced it.
        old_lead.finish(Ok(flight_result("old")));
        let _joins_the_new_one = follow(&flights);
        new_lead.finish(Ok(flight_result("new")));
        assert_eq!(read_all(&mut reader).await.unwrap().1.output.text, "new");
    }

    #[tokio::test]
    async fn a_failed_lead_fails_its_followers_with_the_same_error() {
        let flights = Flights::default();
        let (lead, mut first) = lead(&flights);
        let mut second = follow(&flights);
        lead.finish(Err(ProcessError::PromptEmpty));
        for reader in [&mut first, &mut second] {
            assert_eq!(
                read_all(reader).await.unwrap_err(),
                ProcessError::PromptEmpty
            );
        }
    }

    #[tokio::test]
    async fn dropped_lead_fails_its_followers() {
        let flights = Flights::default();
        let (lead, mut first) = lead(&flights);
        let waiting = tokio::spawn(async move { read_all(&mut first).await.map(|_| ()) });
        tokio::task::yield_now().await;
        lead.push("a piece");
        drop(lead);
        assert_eq!(waiting.await.unwrap(), Err(ProcessError::Lost));
        assert_eq!(flights.len(), 0);
    }

    #[test]
    fn a_long_relayed_response_keeps_only_what_its_slowest_reader_lacks() {
        let flights = Flights::default();
        let (lead, mut fast) = lead(&flights);
        lead.push([1; JOINABLE_BYTES_MAX]);
        assert!(fast.unread().is_some() && lead.has_capacity());
        let mut slow = follow(&flights);
        lead.push([2; UNREAD_BYTES_MAX]);
        assert!(fast.unread().is_some() && !lead.has_capacity());
        assert_eq!(flights.len(), 0, "it can no longer be joined");
        let Some(Ok(Progress::Delta(all))) = slow.unread() else {
            panic!("nothing to read")
        };
        assert_eq!(all.len(), JOINABLE_BYTES_MAX + UNREAD_BYTES_MAX);
        assert!(lead.has_capacity() && lead.flight.log.lock().bytes.is_empty());
    }

    #[tokio::test]
    async fn private_flight_cannot_be_joined() {
        let flights = Flights::default();
        let (lead, mut reader) = flights.start_private();
        assert_eq!(flights.len(), 0);
        lead.finish(Ok(flight_result("mine")));
        assert_eq!(read_all(&mut reader).await.unwrap().1.output.text, "mine");
    }

    /// What a test can do to the flights of one key.
    #[derive(Debug, Clone, Copy)]
    enum Action {
        Join,
        Leave(usize),
        Read(usize),
        Push(usize),
        Finish(usize),
        Vanish(usize),
    }

    fn any_action() -> impl Strategy<Value = Action> {
        prop_oneof![
            Just(Action::Join),
            (0_usize..4).prop_map(Action::Leave),
            (0_usize..4).prop_map(Action::Read),
            (0_usize..3).prop_map(Action::Push),
            (0_usize..3).prop_map(Action::Finish),
            (0_usize..3).prop_map(Action::Vanish),
        ]
    }

    /// The naive model of one flight.
    #[derive(Debug, Default)]
    struct Naive {
        text: String,
        readers: usize,
        ended: Option<Result<(), ProcessError>>,
        abandoned: bool,
    }

    impl Naive {
        fn can_be_joined(&self) -> bool {
            self.ended.is_none() && !self.abandoned
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]
        #[test]
        fn flights_behave_like_their_naive_model(
            actions in proptest::collection::vec(any_action(), 1..60),
        ) {
            let flights = Flights::default();
            let mut naive: Vec<Naive> = Vec::new();
            let mut leads: Vec<(usize, Lead)> = Vec::new();
            let mut readers: Vec<(usize, usize, Subscription)> = Vec::new();
            for action in actions {
                match action {
                    Action::Join => {
                        let open = naive.iter().rposition(Naive::can_be_joined);
                        let joined = flights.join(KEY);
                        match (joined, open) {
                            (Joined::Follow(reader), Some(flight)) => {
                                naive[flight].readers += 1;
                                readers.push((flight, 0, reader));
                            }
                            (Joined::Lead(lead, reader), None) => {
                                leads.push((naive.len(), lead));
                                readers.push((naive.len(), 0, reader));
                                naive.push(Naive { readers: 1, ..Naive::default() });
                            }
                            (joined, open) => prop_assert!(false, "{joined:?}, model: {open:?}"),
                        }
                    }
                    Action::Leave(index) if index < readers.len() => {
                        let (flight, _, reader) = readers.swap_remove(index);
                        drop(reader);
                        naive[flight].readers -= 1;
                        naive[flight].abandoned |= naive[flight].readers == 0;
                    }
                    Action::Read(index) if index < readers.len() => {
                        let (flight, read, reader) = &mut readers[index];
                        let model = &naive[*flight];
                        match reader.unread() {
                            Some(Ok(Progress::Delta(delta))) => {
                                prop_assert_eq!(&delta, &model.text.as_bytes()[*read..]);
                                *read = model.text.len();
                            }
                            Some(end) => {
                                prop_assert_eq!(*read, model.text.len());
                                prop_assert_eq!(Some(end.map(|_| ())), model.ended.clone());
                            }
                            None => {
                                prop_assert_eq!(*read, model.text.len());
                                prop_assert!(model.ended.is_none());
                            }
                        }
                    }
                    Action::Push(index) if index < leads.len() => {
                        let (flight, lead) = &leads[index];
                        lead.push("piece ");
                        naive[*flight].text.push_str("piece ");
                    }
                    Action::Finish(index) if index < leads.len() => {
                        let (flight, lead) = leads.swap_remove(index);
                        lead.finish(Ok(flight_result("whole")));
                        naive[flight].ended = Some(Ok(()));
                    }
                    Action::Vanish(index) if index < leads.len() => {
                        let (flight, lead) = leads.swap_remove(index);
                        drop(lead);
                        naive[flight].ended = Some(Err(ProcessError::Lost));
                    }
                    _ => {}
                }
                for (flight, lead) in &leads {
                    prop_assert_eq!(lead.is_abandoned(), naive[*flight].abandoned);
                }
                let joinable = naive.iter().filter(|flight| flight.can_be_joined()).count();
                prop_assert_eq!(flights.len(), joinable);
                prop_assert!(joinable <= 1);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn concurrent_joins_and_departures_lose_no_reader() {
        let flights = Flights::default();
        let mut readers = tokio::task::JoinSet::new();
        for index in 0..400_u32 {
            let flights = flights.clone();
            readers.spawn(async move {
                let mut subscription = match flights.join(KEY) {
                    Joined::Follow(subscription) => subscription,
                    Joined::Lead(lead, subscription) => {
                        tokio::spawn(async move {
                            for piece in ["one ", "two ", "three"] {
                                lead.push(piece);
                                tokio::task::yield_now().await;
                            }
                            lead.finish(Ok(flight_result("one two three")));
                        });
                        subscription
                    }
                };
                if index % 3 == 0 {
                    return None;
                }
                Some(read_all(&mut subscription).await.unwrap().0)
            });
        }
        while let Some(read) = readers.join_next().await {
            assert!(read.unwrap().is_none_or(|text| text == "one two three"));
        }
        assert_eq!(flights.len(), 0);
    }
}
