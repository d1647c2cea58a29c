//! Tracks the requests in progress on each connection, and the idle connections of a listener.
//!
//! The connection's task waits on [`Activity`]; the accept loop picks a connection to close from [`IdleList`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use ultrakv_actors::clock::{Clock, Deadline};

/// The idle connections of a listener, longest idle first.
#[derive(Debug, Clone, Default)]
pub(crate) struct IdleList {
    shared: Arc<IdleShared>,
}

#[derive(Debug, Default)]
struct IdleShared {
    /// Numbers the idle periods in the order in which they began.
    next_idle_id: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Arc<Notify>>>,
}

impl IdleList {
    /// Signals the connection that has been idle longest to close. Returns false if none is idle.
    pub(crate) fn evict_longest(&self) -> bool {
        let longest = self.shared.waiting.lock().pop_first();
        longest.map(|(_, evicted)| evicted.notify_one()).is_some()
    }

    fn join(&self, evicted: Arc<Notify>) -> u64 {
        let idle_id = self.shared.next_idle_id.fetch_add(1, Ordering::Relaxed);
        self.shared.waiting.lock().insert(idle_id, evicted);
        idle_id
    }

    fn leave(&self, idle_id: u64) {
        self.shared.waiting.lock().remove(&idle_id);
    }
}

/// The requests in progress and the idle state of one connection.
#[derive(Debug)]
pub(crate) struct Activity {
    idle: IdleList,
    state: Mutex<State>,
    changed: Notify,
    evicted: Arc<Notify>,
    is_kept: AtomicBool,
}

#[derive(Debug)]
struct State {
    requests_begun: u64,
    in_progress: BTreeMap<u64, Deadline>,
    /// The connection's key in the idle list; `None` while a request is in progress.
    idle_id: Option<u64>,
}

/// The phase of a connection, which selects its timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No request has begun on the connection yet.
    New,
    /// The connection is between two requests.
    Idle,
    /// At least one request is in progress on the connection; holds the earliest of their deadlines.
    Busy(Deadline),
}

/// A request in progress; ends when dropped.
#[derive(Debug)]
pub struct InProgress {
    activity: Arc<Activity>,
    id: u64,
}

impl Activity {
    /// Creates the activity record of a new connection, idle from now on.
    pub(crate) fn new(idle: IdleList) -> Arc<Self> {
        let evicted = Arc::new(Notify::new());
        let idle_id = Some(idle.join(Arc::clone(&evicted)));
        let state = State {
            requests_begun: 0,
            in_progress: BTreeMap::new(),
            idle_id,
        };
        Arc::new(Self {
            idle,
            state: Mutex::new(state),
            changed: Notify::new(),
            evicted,
            is_kept: AtomicBool::new(false),
        })
    }

    /// Records that a request has begun.
    pub(crate) fn begin(self: &Arc<Self>, deadline: Deadline) -> InProgress {
        let mut state = self.state.lock();
        let id = state.requests_begun;
        state.requests_begun += 1;
        state.in_progress.insert(id, deadline);
        if let Some(idle_id) = state.idle_id.take() {
            self.idle.leave(idle_id);
        }
        drop(state);
        self.changed.notify_one();
        InProgress {
            activity: Arc::clone(self),
            id,
        }
    }

    /// Sets whether the connection is exempt from the idle timeout.
    pub(super) fn keep_open(&self, is_kept: bool) {
        self.is_kept.store(is_kept, Ordering::Relaxed);
    }

    pub(super) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// Returns the connection's current phase.
    pub(crate) fn phase(&self) -> Phase {
        let state = self.state.lock();
        match state.in_progress.values().min() {
            Some(deadline) => Phase::Busy(*deadline),
            None if state.requests_begun == 0 => Phase::New,
            None => Phase::Idle,
        }
    }

    /// Waits until [`Activity::phase`] may have changed.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until the connection is evicted to admit another.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    fn end(&self, id: u64) {
        let mut state = self.state.lock();
        state.in_progress.remove(&id);
        if state.in_progress.is_empty() && state.idle_id.is_none() {
            state.idle_id = Some(self.idle.join(Arc::clone(&self.evicted)));
        }
        drop(state);
        self.changed.notify_one();
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        if let Some(idle_id) = self.state.get_mut().idle_id.take() {
            self.idle.leave(idle_id);
        }
    }
}

/// Lets the handler of a long request, whose caller is authenticated by then, decide when its connection times out.
#[derive(Debug, Clone)]
pub struct RequestTimer {
    activity: Arc<Activity>,
    id: u64,
    clock: Clock,
}

impl RequestTimer {
    /// Gives the request this much time from now, unless it has ended.
    pub fn set(&self, within: Duration) {
        let mut state = self.activity.state.lock();
        if let Some(deadline) = state.in_progress.get_mut(&self.id) {
            *deadline = self.clock.deadline(within);
        }
        drop(state);
        self.activity.changed.notify_one();
    }
}

impl InProgress {
    pub(super) fn timer(&self, clock: Clock) -> RequestTimer {
        RequestTimer {
            activity: Arc::clone(&self.activity),
            id: self.id,
            clock,
        }
    }

    /// Moves the request's deadline to a later time.
    pub(super) fn extend(&self, deadline: Deadline) {
        self.activity
            .state
            .lock()
            .in_progress
            .insert(self.id, deadline);
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.activity.end(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ultrakv_cache::Now;

    fn until(at: u64) -> Deadline {
        Deadline { at: Now(at) }
    }

    fn listed(idle: &IdleList) -> usize {
        idle.shared.waiting.lock().len()
    }

    #[test]
    fn a_connection_is_listed_exactly_while_it_is_idle() {
        let idle = IdleList::default();
        let activity = Activity::new(idle.clone());
        assert_eq!((activity.phase(), listed(&idle)), (Phase::New, 1));
        let first = activity.begin(until(7));
        let second = activity.begin(until(5));
        assert_eq!(
            (activity.phase(), listed(&idle)),
            (Phase::Busy(until(5)), 0)
        );
        drop(second);
        assert_eq!(
            (activity.phase(), listed(&idle)),
            (Phase::Busy(until(7)), 0)
        );
        drop(first);
        assert_eq!((activity.phase(), listed(&idle)), (Phase::Idle, 1));
        drop(activity);
        assert_eq!(listed(&idle), 0);
    }

    #[tokio::test]
    async fn the_longest_idle_connection_is_the_victim() {
        let idle = IdleList::default();
        let (old, young) = (Activity::new(idle.clone()), Activity::new(idle.clone()));
        drop(old.begin(until(1)));
        assert!(idle.evict_longest(), "two connections are idle");
        young.evicted().await;
        assert!(idle.evict_longest(), "one connection is idle");
        old.evicted().await;
        assert!(!idle.evict_longest());
    }
}
