//! Devices, with their contexts, streams and events.
//!
//! Queued work runs only when it is waited for, and the first query of an event always reports it as unfinished. A caller that
//! forgets to wait therefore reads stale bytes every time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crate::bus::{self, Bus, Direction};
use crate::control::Control;
use crate::host::{Host, Origin};
use crate::launch::Launch;
use crate::ledger::{Count, Ledger};
use crate::memory::Memory;
use crate::physical::Physical;
use crate::pitched::Rows;
use crate::ptx::Kernel;
use crate::{Result, Status, narrow, require, wide};

/// The device memory that a context takes.
const CONTEXT_BYTES: u64 = 256 << 20;
/// The free memory under the fault `nearly-full`.
const NEARLY_FULL_BYTES: u64 = 2 << 20;
const SMALL_BYTES_DEFAULT: u64 = 256 << 10;

pub(crate) enum Work {
    Upload(Host, u64),
    Download(u64, Host),
    Copy { from: u64, to: u64, len: usize },
    Pitched(Host, Rows),
    Launch(Launch),
    Record(usize),
}

#[derive(Default)]
struct Event {
    /// The stream on which the event is recorded but not yet reached.
    pending: Option<usize>,
    was_queried: bool,
    /// When the copies before it have crossed the bus.
    arrival: Option<Instant>,
}

/// A device and its primary context.
pub(crate) struct Device {
    pub(crate) ordinal: u8,
    pub(crate) control: Arc<Control>,
    pub(crate) retained: usize,
    pub(crate) ledger: Ledger,
    pub(crate) memory: Memory,
    pub(crate) modules: BTreeMap<usize, Vec<Arc<Kernel>>>,
    pub(crate) functions: BTreeMap<usize, Arc<Kernel>>,
    pub(crate) pinned: BTreeMap<usize, Vec<u8>>,
    bus: Bus,
    /// A shorter copy over the bus counts as small.
    small_bytes: u64,
    streams: BTreeMap<usize, VecDeque<Work>>,
    events: BTreeMap<usize, Event>,
    /// An error that every later call returns.
    sticky: Option<Status>,
    last_handle: usize,
}

impl Device {
    pub(crate) fn new(ordinal: u8, control: Arc<Control>) -> Self {
        Self {
            ordinal,
            ledger: Ledger::new(control.folder.clone(), ordinal),
            small_bytes: control
                .number("small-bytes")
                .map_or(SMALL_BYTES_DEFAULT, u64::from),
            control,
            retained: 0,
            memory: Memory::new(ordinal),
            modules: BTreeMap::new(),
            functions: BTreeMap::new(),
            pinned: BTreeMap::new(),
            bus: Bus::default(),
            streams: BTreeMap::new(),
            events: BTreeMap::new(),
            sticky: None,
            last_handle: usize::from(ordinal) << 40,
        }
    }

    pub(crate) fn injects(&self, fault: &str) -> bool {
        self.control.injects(fault, self.ordinal)
    }

    pub(crate) fn check(&mut self) -> Result {
        if self.sticky.is_none() && self.injects("lost") {
            self.sticky = Some(Status::LAUNCH_FAILED);
        }
        self.sticky.map_or(Ok(()), Err)
    }

    /// Makes every later call fail.
    pub(crate) const fn fail(&mut self, status: Status) -> Status {
        self.sticky = Some(status);
        status
    }

    pub(crate) const fn handle(&mut self) -> usize {
        self.last_handle += 16;
        self.last_handle
    }

    pub(crate) fn add_handle(&mut self, physical: Arc<Physical>) -> usize {
        let handle = self.handle();
        self.memory.registry.handles.insert(handle, physical);
        handle
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        if self.injects("nearly-full") {
            return NEARLY_FULL_BYTES;
        }
        let used = self.own_bytes() + self.ledger.others_memory();
        self.control.device_bytes.saturating_sub(used)
    }

    fn own_bytes(&self) -> u64 {
        u64::from(self.retained > 0) * (CONTEXT_BYTES + self.memory.used())
    }

    /// Publishes this process's memory use to other processes.
    pub(crate) fn publish(&mut self) {
        let bytes = self.own_bytes();
        self.ledger.update(Count::Memory, |_| bytes);
    }

    pub(crate) fn retain(&mut self) -> Result {
        self.check()?;
        if self.retained == 0 {
            let is_taken = self.injects("exclusive") && self.ledger.others_memory() > 0;
            require(!is_taken, Status::DEVICE_UNAVAILABLE)?;
            require(self.free_bytes() >= CONTEXT_BYTES, Status::OUT_OF_MEMORY)?;
        }
        self.retained += 1;
        self.publish();
        Ok(())
    }

    pub(crate) fn create_stream(&mut self) -> usize {
        let stream = self.handle();
        self.streams.insert(stream, VecDeque::new());
        stream
    }

    pub(crate) fn create_event(&mut self) -> usize {
        let event = self.handle();
        self.events.insert(event, Event::default());
        event
    }

    pub(crate) fn destroy_stream(&mut self, stream: usize) -> Result {
        while self.run_next(stream)? {}
        self.streams.remove(&stream);
        Ok(())
    }

    pub(crate) fn destroy_event(&mut self, event: usize) -> Result {
        self.events
            .remove(&event)
            .map(drop)
            .ok_or(Status::INVALID_HANDLE)
    }

    fn stream(&mut self, stream: usize) -> Result<&mut VecDeque<Work>> {
        self.streams.get_mut(&stream).ok_or(Status::INVALID_HANDLE)
    }

    fn event(&mut self, event: usize) -> Result<&mut Event> {
        self.events.get_mut(&event).ok_or(Status::INVALID_HANDLE)
    }

    /// Refuses a copy that leaves its allocation, on the device or in pinned memory.
    pub(crate) fn validate(&mut self, work: &Work) -> Result {
        let (ranges, len) = match *work {
            Work::Upload(host, address) | Work::Download(address, host) => {
                host.origin()?;
                ([address; 2], host.len)
            }
            Work::Copy { from, to, len } => ([from, to], len),
            Work::Pitched(host, rows) => {
                host.origin()?;
                ([rows.device; 2], narrow(rows.device_span()))
            }
            Work::Launch(_) | Work::Record(_) => return Ok(()),
        };
        let fits = |address| self.memory.parts(address, len).is_ok();
        require(ranges.into_iter().all(fits), Status::INVALID_VALUE)
    }

    pub(crate) fn enqueue(&mut self, stream: usize, work: Work) -> Result {
        self.validate(&work)?;
        self.stream(stream)?;
        match work {
            Work::Upload(host, _) => self.bus.queue(stream, Direction::Up, wide(host.len)),
            Work::Download(_, host) => self.bus.queue(stream, Direction::Down, wide(host.len)),
            Work::Pitched(host, rows) => {
                let direction = if rows.is_upload {
                    Direction::Up
                } else {
                    Direction::Down
                };
                self.bus.queue(stream, direction, wide(host.len));
            }
            Work::Record(event) => self.record(event, stream)?,
            Work::Copy { .. } | Work::Launch(_) => {}
        }
        self.stream(stream)?.push_back(work);
        Ok(())
    }

    fn record(&mut self, event: usize, stream: usize) -> Result {
        // CUDA allows recording an event again before it is reached, but UltraKV has no reason to.
        require(self.event(event)?.pending.is_none(), Status::NOT_SUPPORTED)?;
        let arrival = self.bus.book(stream, self.control.number("bus-speed"));
        *self.event(event)? = Event {
            pending: Some(stream),
            was_queried: false,
            arrival,
        };
        Ok(())
    }

    pub(crate) fn query_stream(&mut self, stream: usize) -> Result {
        let is_done = self.stream(stream)?.is_empty();
        if !is_done && !self.injects("stall") {
            self.run_next(stream)?;
        }
        require(is_done, Status::NOT_READY)
    }

    pub(crate) fn query_event(&mut self, event: usize) -> Result {
        if self.injects("no-wait") {
            self.event(event)?.pending = None;
        }
        let was_queried = std::mem::replace(&mut self.event(event)?.was_queried, true);
        let may_run = was_queried && !self.injects("stall");
        while let Some(stream) = self.event(event)?.pending {
            require(may_run && self.run_next(stream)?, Status::NOT_READY)?;
        }
        let arrival = self.event(event)?.arrival;
        require(arrival.is_none_or(|at| at <= bus::now()), Status::NOT_READY)
    }

    pub(crate) fn synchronize(&mut self) -> Result {
        for stream in self.streams.keys().copied().collect::<Vec<_>>() {
            while self.run_next(stream)? {}
        }
        Ok(())
    }

    fn run_next(&mut self, stream: usize) -> Result<bool> {
        let Some(work) = self.stream(stream)?.pop_front() else {
            return Ok(false);
        };
        self.sticky = self.run(work).err();
        self.sticky.map_or(Ok(true), Err)
    }

    fn count_copy(&mut self, direction: Count, host: Host) -> Result {
        self.ledger.add(direction, host.len);
        self.ledger.add(Count::Pieces, 1);
        if wide(host.len) < self.small_bytes {
            self.ledger.add(Count::SmallPieces, 1);
        }
        match host.origin()? {
            Origin::Allocated => self.ledger.add(Count::Staged, host.len),
            Origin::Pageable => self.ledger.add(Count::Pageable, host.len),
            Origin::Registered => {}
        }
        Ok(())
    }

    fn run_pitched(&mut self, mut host: Host, rows: Rows) -> Result {
        let direction = if rows.is_upload {
            Count::Uploaded
        } else {
            Count::Downloaded
        };
        self.count_copy(direction, host)?;
        for (row, address) in rows.device_addresses().enumerate() {
            let bytes = row * rows.width..(row + 1) * rows.width;
            if rows.is_upload {
                let from = host.bytes().get(bytes).ok_or(Status::UNKNOWN)?;
                self.memory.write(address, from)?;
            } else {
                let to = host.bytes_mut().get_mut(bytes).ok_or(Status::UNKNOWN)?;
                self.memory.read(address, to)?;
            }
        }
        if !rows.is_upload {
            self.corrupt(&mut host);
        }
        Ok(())
    }

    /// Damages a download if that fault is injected.
    fn corrupt(&self, host: &mut Host) {
        if let Some(first) = host.bytes_mut().first_mut() {
            *first ^= u8::from(self.injects("corrupt"));
        }
        if let Some(far) = host.bytes_mut().get_mut(64 << 10) {
            *far ^= u8::from(self.injects("corrupt-large"));
        }
    }

    pub(crate) fn run(&mut self, work: Work) -> Result {
        match work {
            Work::Upload(host, address) => {
                self.count_copy(Count::Uploaded, host)?;
                self.memory.write(address, host.bytes())
            }
            Work::Download(address, mut host) => {
                self.count_copy(Count::Downloaded, host)?;
                self.memory.read(address, host.bytes_mut())?;
                self.corrupt(&mut host);
                Ok(())
            }
            Work::Copy { from, to, len } => {
                let bytes = self.memory.range(from, len)?.to_vec();
                self.memory.range(to, len)?.copy_from_slice(&bytes);
                Ok(())
            }
            Work::Pitched(host, rows) => self.run_pitched(host, rows),
            Work::Launch(launch) => {
                self.ledger.add(Count::Kernels, 1);
                launch.run(&mut self.memory)
            }
            Work::Record(event) => {
                if let Ok(event) = self.event(event) {
                    event.pending = None;
                }
                Ok(())
            }
        }
    }
}
