//! Registers this node's services in the cluster's table, and makes room in a full table by removing former ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::{
    CUTS_SINCE, Command, MemberState, SERVICES_MAX, Secret, ServiceSet, Sharing, View,
};
use ultrakv_config::DEFAULT_SERVICE;

use crate::backup::{Request, unpack};
use crate::local::LocalNode;
use crate::stores::Stores;

/// The pause after an attempt to make room. It doubles while the members answer and nothing can be removed, since they list their blocks
/// each time.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_mins(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(1);
/// The confirmations must still hold when the removal commits, so no member may have time to restart meanwhile.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

impl LocalNode {
    /// The services that every member has confirmed to be unused, and that have no pin or erasure. `None` unless all members are up,
    /// upgraded and have answered, and no slot has moved meanwhile.
    async fn former_services(&self, view: &View, deadline: Deadline) -> Option<BTreeSet<String>> {
        let members = |view: &View| {
            let present = view.members().present();
            Vec::from_iter(present.map(|(node, it)| (node, it.state, it.boot)))
        };
        let before = members(view);
        let are_all_up = before.iter().all(|(_, state, _)| *state == MemberState::Up);
        if !are_all_up || view.version() < CUTS_SINCE || view.slots().ownerless() > 0 {
            return None;
        }
        let ask = async |node| {
            let response = self
                .ask_member(node, &Request::UnusedServices, deadline)
                .await?;
            unpack::<BTreeSet<String>>(node, &response)
        };
        let nodes = Vec::from_iter(before.iter().map(|(node, ..)| *node));
        let unused = try_join_all(nodes.into_iter().map(ask)).await.ok()?;
        self.consensus.read_point(deadline).await.ok()?;
        let now = self.consensus.view();
        if members(&now) != before || now.slots().revision() != view.slots().revision() {
            return None;
        }
        let pinned = BTreeSet::from_iter(now.access().pins().map(|(pin, _)| &pin.sharing));
        let erasures = now.user_erasures()?;
        let former = now.services().iter().filter(|(service, sharing, keyring)| {
            unused.iter().all(|names| names.contains(*service))
                && !pinned.contains(sharing)
                && erasures.count(keyring.secret()) == 0
        });
        Some(former.map(|(service, ..)| service.to_owned()).collect())
    }

    /// Removes former services, as many as this node needs room for. Returns whether the members could be asked.
    async fn remove_former_services(&self, view: &View, count: usize) -> bool {
        let deadline = self.clock.deadline(ATTEMPT_TIMEOUT);
        let Some(former) = self.former_services(view, deadline).await else {
            return false;
        };
        let former = Vec::from_iter(former.into_iter().take(count));
        if !former.is_empty() {
            tracing::info!(services = ?former, "removing former services from the full table");
            let removals = former
                .into_iter()
                .map(|service| Command::ServiceRemove { service });
            // The next attempt repeats what has failed.
            let deadline = self.clock.deadline(REMOVAL_TIMEOUT);
            let _failed = self.consensus.propose(removals.collect(), deadline).await;
            let _failed = self.consensus.read_point(deadline).await;
        }
        true
    }

    /// Runs until all of this node's services are in the table, or it has room for more.
    pub(super) async fn make_room(self: Arc<Self>) {
        let mut pause = PAUSE_MIN;
        loop {
            let view = self.consensus.view();
            let count = self.refused_services(&view).len();
            let has_asked = count > 0 && self.remove_former_services(&view, count).await;
            let services = self.refused_services(&self.consensus.view());
            if services.is_empty() {
                return;
            }
            if !self.has_refused_services.swap(true, Ordering::SeqCst) {
                tracing::error!(
                    code = "service_table_full",
                    ?services,
                    "these services are refused, because the cluster has {SERVICES_MAX} already"
                );
            }
            tokio::time::sleep(pause).await;
            pause = if has_asked {
                PAUSE_MAX.min(2 * pause)
            } else {
                PAUSE_MIN
            };
        }
    }
}

impl Stores {
    /// The commands that register this node's missing services, as far as the table has room. Those of the last run come first, since
    /// they may have data.
    pub(super) fn missing_services(&self, view: &View) -> Vec<Command> {
        let mut missing = Vec::from_iter(self.local.unregistered(view).map(|service| {
            let group = self.local.services.get(service).cloned().flatten();
            let sharing = group.map_or_else(|| Sharing::Alone(service.clone()), Sharing::Group);
            (service, self.saved_domain(&sharing), sharing)
        }));
        missing.sort_by_key(|(service, saved, _)| (*service != DEFAULT_SERVICE, saved.is_none()));
        missing.truncate(view.services().room());
        let commands = missing.into_iter().filter_map(|(service, saved, sharing)| {
            let set = |secret| ServiceSet {
                service: service.clone(),
                sharing,
                secret,
            };
            Some(match saved {
                Some((secret, generation, restored)) => Command::ServiceRestore {
                    set: set(secret),
                    generation,
                    restored,
                },
                // This new secret is used only if the command is the first to register its domain.
                None => Command::ServiceSet(set(Secret::generate(self.local.entropy.draw().ok()?))),
            })
        });
        commands.collect()
    }
}
