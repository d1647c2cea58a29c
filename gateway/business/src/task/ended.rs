//! The list of a service's ended tasks, and totals over all of them. No I/O.
//!
//! # Invariants
//! 1. The list holds at most [`ENDED_MAX`] tasks, within a byte limit. The oldest are dropped first, and the node that updated
//!    the list deletes their data.
//! 2. A task is counted once, however often its end is reported.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::card::{Card, Status};
use super::id::TaskId;

/// Most ended tasks of a service that can be found. The list is one entry of some 60 KiB then.
pub const ENDED_MAX: usize = 400;
/// Most areas of business that are counted apart; further ones count as `other`.
const AREAS_MAX: usize = 32;

/// A task that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedRow {
    pub(crate) id: TaskId,
    pub(crate) kind: String,
    pub(crate) area: String,
    pub(crate) status: Status,
    /// What it takes in the store.
    pub(crate) bytes: u64,
}

/// What the ended tasks of a service came to, those that gave way included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Tasks that ended well.
    pub completed: u64,
    /// Tasks that failed.
    pub failed: u64,
    /// Tasks that were cancelled.
    pub cancelled: u64,
    /// Milliseconds that completed ones took from their begin to their end.
    pub busy_ms: u64,
    /// Prompt tokens of all.
    pub prompt_tokens: u64,
    /// Of these, not computed but found in the cache.
    pub reused_tokens: u64,
    /// Tasks by area of business.
    pub areas: BTreeMap<String, u64>,
}

/// The ended tasks of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ended {
    /// The oldest first.
    rows: VecDeque<EndedRow>,
    totals: Totals,
}

impl Ended {
    /// The tasks that can be found, the oldest first.
    pub(crate) const fn rows(&self) -> &VecDeque<EndedRow> {
        &self.rows
    }

    /// What all came to.
    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Adds a task that has ended; gives those that had to give way for it, or nothing when it was there.
    pub(crate) fn add(&mut self, card: &Card, bytes_max: u64) -> Option<Vec<TaskId>> {
        if self.rows.iter().any(|row| row.id == card.id) {
            return None;
        }
        self.totals.add(card);
        self.rows.push_back(EndedRow {
            id: card.id,
            kind: card.kind.clone(),
            area: card.area.clone(),
            status: card.status,
            bytes: card.bytes(),
        });
        let mut bytes: u64 = self.rows.iter().map(|row| row.bytes).sum();
        let mut gone = Vec::new();
        // The newest stays in any case: somebody waits for it.
        while self.rows.len() > 1 && (self.rows.len() > ENDED_MAX || bytes > bytes_max) {
            if let Some(row) = self.rows.pop_front() {
                bytes -= row.bytes;
                gone.push(row.id);
            }
        }
        Some(gone)
    }

    /// Takes tasks off the list; they stay counted. Whether there was one.
    pub(crate) fn forget(&mut self, ids: &[TaskId]) -> bool {
        let before = self.rows.len();
        self.rows.retain(|row| !ids.contains(&row.id));
        self.rows.len() < before
    }
}

impl Totals {
    fn add(&mut self, card: &Card) {
        match card.status {
            Status::Completed => {
                self.completed += 1;
                self.busy_ms += card.busy_ms().unwrap_or(0);
            }
            Status::Cancelled => self.cancelled += 1,
            _ => self.failed += 1,
        }
        let tokens = |name: &str| card.result.get(name).and_then(serde_json::Value::as_u64);
        self.prompt_tokens += tokens("prompt_tokens").unwrap_or(0);
        self.reused_tokens += tokens("reused_tokens").unwrap_or(0);
        let is_known = self.areas.contains_key(&card.area) || self.areas.len() < AREAS_MAX;
        let area = match card.area.as_str() {
            "" => return,
            area if is_known => area,
            _ => "other",
        };
        *self.areas.entry(area.to_owned()).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(bytes: usize) -> Card {
        let mut card = Card::new("document", "x".repeat(bytes));
        card.status = Status::Completed;
        card
    }

    #[test]
    fn the_oldest_give_way_by_number_and_by_bytes() {
        let mut ended = Ended::default();
        let first = card(0);
        assert_eq!(ended.add(&first, u64::MAX), Some(Vec::new()));
        for _ in 1..ENDED_MAX {
            assert_eq!(ended.add(&card(0), u64::MAX), Some(Vec::new()));
        }
        assert_eq!(ended.add(&card(0), u64::MAX), Some(vec![first.id]));
        let bytes: u64 = ended.rows().iter().map(|row| row.bytes).sum();
        let gone = ended.add(&card(10_000), bytes).expect("it is new");
        assert!(gone.len() >= 10 && ended.rows().len() > 1, "{}", gone.len());
        // Larger than all that may be: it stays alone.
        let large = card(100_000);
        ended.add(&large, 50_000);
        assert_eq!(
            ended.rows().iter().map(|row| row.id).collect::<Vec<_>>(),
            [large.id]
        );
        assert_eq!(
            ended.totals().completed,
            u64::try_from(ENDED_MAX).unwrap() + 3
        );
    }

    #[test]
    fn an_end_that_is_told_twice_counts_once() {
        let (mut ended, mut card) = (Ended::default(), card(1));
        card.area = "legal".to_owned();
        card.result = serde_json::json!({"prompt_tokens": 10, "reused_tokens": 4});
        (card.began_ms, card.ended_ms) = (Some(5), Some(12));
        assert!(ended.add(&card, u64::MAX).is_some());
        for _ in 0..2 {
            assert_eq!(ended.add(&card, u64::MAX), None);
        }
        let totals = ended.totals().clone();
        assert_eq!(
            (totals.completed, totals.busy_ms, totals.reused_tokens),
            (1, 7, 4)
        );
        assert_eq!(totals.areas["legal"], 1);
        assert!(ended.forget(&[card.id]) && !ended.forget(&[card.id]));
        assert_eq!(ended.totals(), &totals);
    }

    #[test]
    fn areas_that_callers_invent_are_bounded() {
        let mut ended = Ended::default();
        for area in 0..100 {
            let mut card = card(0);
            card.area = format!("area-{area}");
            ended.add(&card, u64::MAX);
        }
        assert_eq!(ended.totals().areas.len(), AREAS_MAX + 1);
        assert_eq!(ended.totals().areas["other"], 68);
    }
}
