//! The commands that clients have sent and that the listener does not support, for `ultrakv doctor`.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Now};

/// The most commands that are kept. The one that was refused longest ago leaves first.
const COMMANDS_MAX: usize = 64;
/// The length of the longest command with its subcommand. Longer text is not a command.
const NAME_BYTES_MAX: usize = 32;

/// The refusals of one command for one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedCommand {
    /// The clients' service.
    pub service: String,
    /// The command in upper case, with its subcommand.
    pub name: String,
    /// The number of refusals.
    pub count: u64,
    /// The time of the latest refusal.
    pub last: Now,
}

/// A node's refused commands, by service and name.
pub struct RefusedCommands {
    clock: Clock,
    commands: Mutex<BTreeMap<(String, String), RefusedCommand>>,
}

impl RefusedCommands {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            commands: Mutex::default(),
        }
    }

    /// Counts a refusal. Text that does not look like a command is ignored, since it may be a key or a token.
    pub(super) fn record(&self, service: &str, name: &str) {
        let is_allowed = |byte: u8| byte.is_ascii_alphabetic() || b" ._-".contains(&byte);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
            return;
        }
        let name = name.to_ascii_uppercase();
        let key = (service.to_owned(), name.clone());
        let mut commands = self.commands.lock();
        let earlier = commands.get(&key).map_or(0, |command| command.count);
        let command = RefusedCommand {
            service: service.to_owned(),
            name,
            count: earlier + 1,
            last: self.clock.now(),
        };
        commands.insert(key, command);
        if commands.len() > COMMANDS_MAX {
            let oldest = commands.iter().min_by_key(|(_, command)| command.last);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                commands.remove(&key);
            }
        }
    }

    /// The commands, ordered by service and name.
    #[must_use]
    pub fn list(&self) -> Vec<RefusedCommand> {
        self.commands.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_latest_commands_are_kept_and_other_text_is_not() {
        let clock = Clock::manual();
        let refused = RefusedCommands::new(clock.clone());
        for service in 0..100 {
            refused.record(&format!("service-{service}"), "lcs");
        }
        clock.advance(Duration::from_secs(1));
        for name in ["blmove", "BLMOVE", "session:7", "ukv_5ecret", ""] {
            refused.record("jobs", name);
        }
        let mut listed = refused.list();
        assert_eq!(listed.len(), COMMANDS_MAX);
        listed.retain(|command| command.service == "jobs");
        let counts = Vec::from_iter(listed.iter().map(|it| (it.name.as_str(), it.count)));
        assert_eq!(counts, [("BLMOVE", 2)]);
    }
}
