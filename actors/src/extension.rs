//! The shard extension interface: a state machine from a higher crate that runs inside the shard actor and owns the
//! shard's entries.
//!
//! ```text
//!   ExtensionPort ── permit ──► the current inbox ──one wake-up per window──► ShardActor ──► ShardExtension::handle
//!                                                                                │  tick      │
//!                                                                                └────────────┴──► EntryTable
//! ```

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use ultrakv_cache::{EntryTable, Now};

use crate::handle::Permit;
use crate::shard::ShardPort;
use crate::{BootId, RequestError};

/// The shard state that an extension can access during one step.
#[derive(Debug)]
pub struct ExtensionContext<'a> {
    /// The current time.
    pub now: Now,
    /// The shard's index.
    pub shard: usize,
    /// The shard's incarnation; each incarnation gets a new extension.
    pub boot: BootId,
    /// The shard's entries, which only the extension accesses.
    pub entries: EntryTable<'a>,
}

/// A state machine that runs inside one incarnation of a shard. It must never block, because the shard's other requests wait meanwhile.
pub trait ShardExtension: Send {
    /// Handles the messages received since the last step, in order; there are none after a bare wake-up.
    fn handle(&mut self, messages: Vec<ExtensionMessage>, context: &mut ExtensionContext<'_>);

    /// Called periodically: about every ten milliseconds while [`Self::is_restless`] is true, otherwise at the interval of the
    /// shard's memory maintenance.
    fn tick(&mut self, context: &mut ExtensionContext<'_>);

    /// Returns whether the extension needs frequent ticks.
    fn is_restless(&self) -> bool;

    /// Returns whether the last step left work for another, which runs as soon as the queued messages are handled. This bounds the
    /// work of one step without delaying the rest.
    fn goes_on(&self) -> bool {
        false
    }

    /// Returns `self` if the extension supports [`ExtensionPort::try_step`].
    fn as_any(&mut self) -> Option<&mut dyn Any> {
        None
    }
}

/// Creates shard extensions.
pub trait ExtensionFactory: fmt::Debug + Send + Sync {
    /// Creates the extension for a new, empty incarnation of a shard. It is called within the shard's step, so it must not block.
    fn begin(&self, shard: usize, incarnation: BootId) -> Box<dyn ShardExtension>;
}

/// A message for a shard extension.
pub struct ExtensionMessage {
    /// The message's payload, of a type that the shard extension defines.
    pub body: Box<dyn Any + Send>,
    /// The message's admission permit. An extension that replies later keeps it until then.
    pub permit: ExtensionPermit,
}

impl fmt::Debug for ExtensionMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExtensionMessage")
    }
}

/// The permit for one message, or the request in it, to be in flight. It is released when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct ExtensionPermit {
    _held: Permit,
}

/// A handle to a shard's extension that stays valid across incarnations. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ExtensionPort {
    port: Arc<ShardPort>,
}

impl ExtensionPort {
    pub(crate) const fn new(port: Arc<ShardPort>) -> Self {
        Self { port }
    }

    /// A permit for a client's request with this much payload, from the shard's gate.
    ///
    /// # Errors
    /// If the in-flight limit is reached.
    pub fn request(&self, payload_bytes: u64) -> Result<ExtensionPermit, RequestError> {
        let permit = match payload_bytes {
            0 => self.port.gate.enter(),
            bytes => self.port.gate.enter_with(bytes),
        };
        permit.map(|held| ExtensionPermit { _held: held })
    }

    /// Returns a permit for a replication message from another node's extension; these do not compete with clients.
    ///
    /// # Errors
    /// If the in-flight limit is reached; the message is then lost.
    pub fn note(&self, bytes: u64) -> Result<ExtensionPermit, RequestError> {
        let permit = self.port.replication_gate.enter_with(bytes);
        permit.map(|held| ExtensionPermit { _held: held })
    }

    /// Returns a permit for one of the node's own control commands.
    ///
    /// # Errors
    /// If the limit of commands in flight is reached.
    pub fn order(&self) -> Result<ExtensionPermit, RequestError> {
        let permit = self.port.gate.order();
        permit.map(|held| ExtensionPermit { _held: held })
    }

    /// Puts a message into the inbox of the shard's current incarnation without waiting. When an incarnation ends, it drops its inbox and
    /// the reply channels in it.
    ///
    /// # Errors
    /// If the shard is not running.
    pub fn try_send(
        &self,
        permit: ExtensionPermit,
        body: Box<dyn Any + Send>,
    ) -> Result<(), RequestError> {
        let incarnation = self.port.incarnation()?;
        incarnation.push_inbox(ExtensionMessage { body, permit })
    }

    /// As [`Self::try_send`], but if the shard is idle, its extension handles the message on the caller's thread before this returns.
    ///
    /// # Errors
    /// If the shard is not running.
    pub fn run_or_send(
        &self,
        permit: ExtensionPermit,
        body: Box<dyn Any + Send>,
    ) -> Result<(), RequestError> {
        let incarnation = self.port.incarnation()?;
        incarnation.run_or_enqueue(ExtensionMessage { body, permit })
    }

    /// Runs the shard extension on the caller's thread, which saves a message and two wake-ups. Does nothing if the shard is busy or
    /// stopped, or its extension is not a `G`. The step must not wait; a panic in it restarts the shard.
    pub fn try_step<G: Any>(&self, step: impl FnOnce(&mut G, &mut ExtensionContext<'_>)) {
        self.port.try_step(|extension, context| {
            if let Some(extension) = extension.as_any().and_then(<dyn Any>::downcast_mut) {
                step(extension, context);
            }
        });
    }

    /// Schedules a step of the extension, if the shard is running. At most one wake-up is pending.
    pub fn wake(&self) {
        if let Ok(incarnation) = self.port.incarnation() {
            incarnation.wake_extension();
        }
    }
}
