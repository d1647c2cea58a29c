//! A standalone node's changes through the admin API: tokens, pins, quotas and strategies.
//!
//! Its Raft log ends with its process, so that a full or hanging disk cannot stop it. It saves the commands that make these changes in
//! its state file before it acknowledges one, and proposes them again at its next start.

use parking_lot::Mutex;
use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::{Command, PinSet, QuotaSet, TokenSet, View};
use ultrakv_cluster_raft::ControlError;

use super::STEP_TIMEOUT;
use crate::stores::Stores;

/// The most commands in one proposal.
const PROPOSAL_COMMANDS_MAX: usize = 64;

/// The changes of the last run.
#[derive(Debug, Default)]
pub(crate) struct EarlierChanges {
    /// Those that this run's metadata still lacks.
    waiting: Mutex<Vec<Command>>,
    /// Those of services that this run's settings leave out.
    left_out: Vec<Command>,
}

impl EarlierChanges {
    pub(super) fn new(commands: Vec<Command>, is_declared: impl Fn(&str) -> bool) -> Self {
        let (waiting, left_out) = commands.into_iter().partition(|command| match command {
            Command::QuotaSet(QuotaSet { service, .. }) | Command::StrategySet { service, .. } => {
                is_declared(service)
            }
            _ => true,
        });
        Self {
            waiting: Mutex::new(waiting),
            left_out,
        }
    }

    pub(crate) fn are_restored(&self) -> bool {
        self.waiting.lock().is_empty()
    }
}

/// The commands that give new metadata the changes in a view. Quotas follow the pins, which may be older and exceed them.
fn commands_of(view: &View) -> Vec<Command> {
    let access = view.access();
    let services = view.services();
    let tokens = access.tokens().map(|(digest, token)| {
        Command::TokenSet(TokenSet {
            digest: *digest,
            name: token.name.clone(),
            scopes: token.scopes.clone(),
            expires_unix_ms: token.expires_unix_ms,
            replaces: None,
        })
    });
    let pins = access.pins().map(|(pin, record)| {
        Command::PinSet(PinSet {
            pin: pin.clone(),
            bytes: Some(record.bytes),
            at_unix_ms: record.at_unix_ms,
        })
    });
    let quotas = access.quotas().map(|(service, quota)| {
        Command::QuotaSet(QuotaSet {
            service: service.to_owned(),
            quota: Some(*quota),
            replaces: None,
        })
    });
    let strategies = services.iter().filter_map(|(service, ..)| {
        Some(Command::StrategySet {
            service: service.to_owned(),
            strategy: Some(services.strategy(service)?.to_owned()),
            options: services.options(service),
        })
    });
    Vec::from_iter(tokens.chain(pins).chain(quotas).chain(strategies))
}

impl Stores {
    /// The commands that the next start must propose.
    pub(super) fn changes(&self) -> Vec<Command> {
        let earlier = &self.disk.changes;
        let mut commands = earlier.waiting.lock().clone();
        if commands.is_empty() {
            commands = commands_of(&self.local.consensus.view());
        }
        commands.extend_from_slice(&earlier.left_out);
        commands
    }

    /// Proposes the last run's changes. The services must be registered.
    pub(crate) async fn restore_changes(&self) -> Result<(), ControlError> {
        let waiting = &self.disk.changes.waiting;
        let consensus = &self.local.consensus;
        let deadline = self.local.clock.deadline(STEP_TIMEOUT);
        let commands = waiting.lock().clone();
        for commands in commands.chunks(PROPOSAL_COMMANDS_MAX) {
            consensus.propose(commands.to_vec(), deadline).await?;
        }
        consensus.read_point(deadline).await?;
        waiting.lock().clear();
        Ok(())
    }

    /// Saves the committed changes, and returns whether that succeeded. A member has them in Raft, and an ephemeral node needs none.
    pub(crate) async fn save_changes(&self, deadline: Deadline) -> bool {
        if self.local.is_member() || self.local.host.log().is_none() {
            return true;
        }
        self.local.consensus.read_point(deadline).await.is_ok()
            && self.disk.changes.are_restored()
            && self.save_disk_state(deadline).await
            && self.disk.is_saved()
    }
}
