//! The shard extension's part in a purge: it sweeps the entries of retired domains, one domain at a time.

use tokio::sync::oneshot;
use ultrakv_actors::{DomainTag, ExtensionContext};

use super::super::sweep::Sweep;
use super::EntryShard;

impl EntryShard {
    pub(super) fn begin_sweeps(&mut self) {
        for tag in &self.live_members.retired {
            if !self.swept.contains_key(tag) {
                self.swept.insert(*tag, 0);
                self.sweeps.push(Sweep::new(*tag, 0));
            }
        }
    }

    pub(super) fn sweep(&mut self, world: &mut ExtensionContext<'_>) {
        if let Some(sweep) = self.sweeps.first_mut() {
            let is_over = sweep.step(&mut world.entries);
            if let Some(tag) = sweep.retired() {
                self.swept.insert(tag, sweep.dropped());
            }
            if is_over {
                self.sweeps.remove(0);
            }
        }
    }

    /// Sends the number of dropped entries to `reply` once all of a domain's entries are gone.
    pub(super) fn retire(&mut self, tag: DomainTag, reply: oneshot::Sender<u64>) {
        let mut sweeps = self.sweeps.iter_mut();
        if let Some(sweep) = sweeps.find(|sweep| sweep.retired() == Some(tag)) {
            sweep.add_waiter(reply);
            return;
        }
        let dropped = self.swept.get(&tag).copied().unwrap_or(0);
        let mut sweep = Sweep::new(tag, dropped);
        sweep.add_waiter(reply);
        self.sweeps.push(sweep);
    }
}
