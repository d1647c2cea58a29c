//! Keeps the metadata's record of this node's entry log current.

use ultrakv_cluster_protocol::metadata::{Command, EntryLogState, View};

use crate::stores::Stores;

impl Stores {
    /// Returns the commands that update the metadata's record of this node's entry log. They must be committed before this incarnation
    /// registers anything else.
    pub(crate) async fn entry_log_commands(&self, view: &View) -> Vec<Command> {
        let log = self.local.host.log();
        let is_reachable = log.is_none() || self.save_secrets(view).await;
        // Where the others cannot take over, waiting for a slow disk is better than refusing writes.
        let should_leave =
            log.is_some_and(|log| log.is_lagging()) && view.may_give_up_entries(self.local.me);
        let state = log.map(|log| log.status()).map(|state| EntryLogState {
            is_failing: state.is_failing || !is_reachable || should_leave,
            ..state
        });
        let incarnation = self.local.incarnation();
        let mut commands = Vec::new();
        if view.entry_log(self.local.me) != state {
            commands.push(Command::entry_log_set(incarnation, state));
        }
        let first = view.slots().get(0);
        let is_new =
            self.local.transports.is_none() && first.is_some_and(|it| it.ownership.epoch.0 == 0);
        if is_new && let Some(log) = log {
            let node = self.local.me;
            let epoch = log.reserved();
            commands.push(Command::SlotsResume { node, epoch });
        }
        commands
    }
}
