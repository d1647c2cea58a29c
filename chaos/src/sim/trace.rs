//! A human-readable log of one slot's latest events. It is recorded only when a run is replayed.

use std::collections::VecDeque;

use super::messages::Msg;
use crate::network::{NodeIndex, Us};

/// The most lines that a trace keeps.
const LINES_MAX: usize = 400;

/// The latest lines of the simulation's event trace about one slot.
#[derive(Debug, Default)]
pub(super) struct Trace {
    slot: Option<u16>,
    /// The time after which the trace records no events; 0 if tracing is off.
    until: Us,
    lines: VecDeque<String>,
}

impl Trace {
    /// Creates a trace of one slot's events, or only of general ones, up to a time.
    pub(super) const fn of(slot: Option<u16>, until: Us) -> Self {
        Self {
            slot,
            until,
            lines: VecDeque::new(),
        }
    }

    /// Records a line about one slot, or a general one.
    pub(super) fn line(&mut self, at: Us, slot: Option<u16>, text: impl FnOnce() -> String) {
        if at > self.until || slot.is_some() && slot != self.slot {
            return;
        }
        if self.lines.len() >= LINES_MAX {
            self.lines.pop_front();
        }
        // Ids are small numbers here, and long lines hide what matters.
        let text = text().replace(&"0".repeat(30), "");
        self.lines.push_back(format!("{:>10} us  {text}", at.0));
    }

    pub(super) fn message(
        &mut self,
        at: Us,
        to: NodeIndex,
        from: Option<NodeIndex>,
        message: &Msg,
    ) {
        if at > self.until {
            return;
        }
        let about = match message {
            Msg::Entry { slot, .. } | Msg::Ops { slot, .. } => Some(*slot),
            Msg::Command(_) => None,
            _ => return,
        };
        self.line(at, about, || match from {
            Some(from) => format!("{from} to {to}: {message:?}"),
            None => format!("to {to}: {message:?}"),
        });
    }

    pub(super) fn take(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines).into()
    }
}
