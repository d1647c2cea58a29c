//! RDMA devices in one process. Like real ones, they go on with a read that its caller has abandoned, until a fence.

#![expect(unsafe_code, reason = "a device copies between addresses")]

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::fixture::WAIT;
use crate::bulk::rdma::device::{Device, Endpoint, Extent, QueuePair, Registration};

/// The network between the devices, which the test controls.
#[derive(Default)]
pub(super) struct Fabric {
    pub(super) state: Mutex<State>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
pub(super) struct State {
    /// Reads wait for [`Fabric::deliver`].
    pub(super) is_late: bool,
    /// A planted bug: a fence stops nothing.
    pub(super) ignores_fences: bool,
    pub(super) fails_reads: bool,
    pub(super) refuses_memory: bool,
    pub(super) bytes_read: usize,
    pub(super) fences: usize,
    pub(super) registered: BTreeMap<u32, Range<usize>>,
    keys: u32,
    ends: Vec<End>,
}

#[derive(Default)]
struct End {
    remote: usize,
    is_fenced: bool,
    has_failed: bool,
    posted: Vec<(Extent, Extent)>,
    waker: Option<Waker>,
}

impl State {
    pub(super) fn has_posted_reads(&self) -> bool {
        self.ends.iter().any(|end| !end.posted.is_empty())
    }

    fn address(&self, extent: Extent) -> Option<usize> {
        let (range, start) = (
            self.registered.get(&extent.key)?,
            usize::try_from(extent.address).unwrap(),
        );
        (range.start <= start && start + usize::try_from(extent.bytes).unwrap() <= range.end)
            .then_some(start)
    }

    fn deliver(&mut self) {
        for number in 0..self.ends.len() {
            for (from, to) in std::mem::take(&mut self.ends[number].posted) {
                let is_open = !self.fails_reads && !self.ends[self.ends[number].remote].is_fenced;
                let Some((source, target)) =
                    self.address(from).zip(self.address(to)).filter(|_| is_open)
                else {
                    self.ends[number].has_failed = true;
                    break;
                };
                let (length, target) = (
                    usize::try_from(to.bytes).unwrap(),
                    ptr::with_exposed_provenance_mut::<u8>(target),
                );
                // SAFETY: both ranges are registered, and so mapped.
                unsafe { target.copy_from(ptr::with_exposed_provenance(source), length) };
                self.bytes_read += length;
            }
            self.ends[number]
                .waker
                .take()
                .into_iter()
                .for_each(Waker::wake);
        }
    }
}

impl Fabric {
    pub(super) fn device(self: &Arc<Self>, name: &'static str) -> Arc<dyn Device> {
        Arc::new((Arc::clone(self), name))
    }

    /// Carries out the reads that were posted.
    pub(super) fn deliver(&self) {
        self.change(State::deliver);
    }

    pub(super) async fn until(&self, condition: impl Fn(&State) -> bool) {
        let mut changes = self.changes.subscribe();
        let met = changes.wait_for(|()| condition(&self.state.lock()));
        drop(tokio::time::timeout(WAIT, met).await.unwrap());
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changes.send_replace(());
        result
    }
}

struct Key(Arc<Fabric>, u32);

impl Drop for Key {
    fn drop(&mut self) {
        self.0.change(|state| state.registered.remove(&self.1));
    }
}

impl Device for (Arc<Fabric>, &'static str) {
    fn name(&self) -> &str {
        self.1
    }

    fn describe(&self) -> String {
        "simulated".to_owned()
    }

    fn register(&self, addresses: Range<usize>) -> io::Result<Registration> {
        self.0.change(|state| {
            if state.refuses_memory {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            state.keys += 1;
            state.registered.insert(state.keys, addresses);
            Ok(Registration {
                local_key: state.keys,
                remote_key: state.keys,
                _handle: Box::new(Key(Arc::clone(&self.0), state.keys)),
            })
        })
    }

    fn queue_pair(&self) -> io::Result<Box<dyn QueuePair>> {
        let mut state = self.0.state.lock();
        state.ends.push(End::default());
        Ok(Box::new((Arc::clone(&self.0), state.ends.len() - 1)))
    }
}

impl QueuePair for (Arc<Fabric>, usize) {
    fn endpoint(&self) -> Endpoint {
        Endpoint {
            number: self.1.try_into().unwrap(),
            ..Endpoint::default()
        }
    }

    fn connect(&mut self, remote: Endpoint) -> io::Result<()> {
        self.0.state.lock().ends[self.1].remote = remote.number.try_into().unwrap();
        Ok(())
    }

    fn post(&mut self, reads: &[(Extent, Extent)]) -> io::Result<()> {
        self.0.change(|state| {
            state.ends[self.1].posted.extend(reads);
            if !state.is_late {
                state.deliver();
            }
        });
        Ok(())
    }

    fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let end = &mut self.0.state.lock().ends[self.1];
        end.waker = Some(context.waker().clone());
        match (end.has_failed, end.posted.is_empty()) {
            (true, _) => Poll::Ready(Err(io::Error::other("the simulated read failed"))),
            (false, true) => Poll::Ready(Ok(())),
            (false, false) => Poll::Pending,
        }
    }

    fn fence(self: Box<Self>) -> bool {
        self.0.change(|state| {
            state.fences += 1;
            if !state.ignores_fences {
                state.ends[self.1].is_fenced = true;
                state.ends[self.1].posted.clear();
            }
        });
        true
    }
}
