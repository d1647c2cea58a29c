//! A CUSUM test that decides, from the candidates' savings, when the selector switches policy.
//!
//! # Source
//! Page, "Continuous inspection schemes", Biometrika 1954. Evidence that a rival is better accumulates per request and never
//! falls below zero; the rival takes over at a threshold. A wide lead is detected quickly, a narrow one slowly, and equal
//! candidates never switch. Each request adds its contribution to the likelihood ratio of two hypotheses: that the rival leads by
//! twice [`LEAD_MIN`], and that it does not lead.

use crate::policy::selector::MANY;

/// Part of the cost asked for by which a rival has to save more. Nobody who leads by less ever takes over.
const LEAD_MIN: f64 = 0.01;

/// Evidence for a rival at which he takes over, as a natural logarithm of odds: of rivals that are no better, at most one in some
/// ten thousand requests gets there.
pub(super) const ENOUGH: f64 = 5.0;

/// Requests that the means are taken over.
const REMEMBERED: u32 = 1_024;

/// Requests that are taken to have been saved by one candidate and not by another before any was judged: the first ones that tell two
/// candidates apart are no proof.
const DOUBTS: f64 = 20.0;

/// How the candidates do.
#[derive(Debug, Default)]
pub(super) struct Contest {
    /// Requests judged since the last new start.
    judged: u32,
    /// Means over the latest requests: of the cost asked for, of its square, and of the square of the widest difference.
    asked: f64,
    asked_square: f64,
    apart_square: f64,
    /// Mean of the cost that each candidate saved.
    saved: [f64; MANY],
    /// For each candidate, against the one that orders.
    evidence: [f64; MANY],
    /// How often another took over.
    changes: u32,
}

impl Contest {
    /// Takes note of what a request asked for and what each candidate saved of it; answers who orders from now on.
    pub(super) fn judge(&mut self, asked: f64, saved: &[f64; MANY], leader: usize) -> usize {
        self.judged = self.judged.saturating_add(1);
        let newest = 1.0 / f64::from(self.judged.min(REMEMBERED));
        let remember = |mean: &mut f64, latest: f64| *mean += (latest - *mean) * newest;
        let of_leader = saved.get(leader).copied().unwrap_or(0.0);
        let leads = saved.map(|saved| saved - of_leader);
        let widest = leads
            .iter()
            .fold(0.0_f64, |widest, lead| widest.max(lead.abs()));
        remember(&mut self.asked, asked);
        remember(&mut self.asked_square, asked * asked);
        remember(&mut self.apart_square, widest * widest);
        for (mean, saved) in self.saved.iter_mut().zip(saved) {
            remember(mean, *saved);
        }
        let noise = self.apart_square + self.asked_square * DOUBTS * newest;
        if noise > 0.0 {
            let weight = 2.0 * LEAD_MIN * self.asked / noise;
            for (evidence, lead) in self.evidence.iter_mut().zip(leads) {
                *evidence = (*evidence + weight * (lead - LEAD_MIN * asked)).max(0.0);
            }
        }
        let evidence = self.evidence.iter().copied().enumerate();
        match evidence.max_by(|(_, a), (_, b)| a.total_cmp(b)) {
            Some((rival, evidence)) if ENOUGH <= evidence => {
                self.evidence = [0.0; MANY];
                self.changes += 1;
                rival
            }
            _ => leader,
        }
    }

    /// Begins anew: what was seen so far says nothing of what comes.
    pub(super) fn restart(&mut self) {
        *self = Self {
            changes: self.changes,
            ..Self::default()
        };
    }

    /// Requests judged since the last new start.
    pub(super) const fn judged(&self) -> u32 {
        self.judged
    }

    /// How often another took over.
    pub(super) const fn changes(&self) -> u32 {
        self.changes
    }

    /// Of each candidate the part of the cost asked for that it saved lately, and the evidence for it.
    pub(super) fn standings(&self) -> [(f64, f64); MANY] {
        let part = |saved: f64| {
            if self.asked > 0.0 {
                saved / self.asked
            } else {
                0.0
            }
        };
        std::array::from_fn(|at| {
            let saved = self.saved.get(at).copied().unwrap_or(0.0);
            (part(saved), self.evidence.get(at).copied().unwrap_or(0.0))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the same request so often; answers after how many another took over.
    fn taken_over(asked: f64, saved: [f64; MANY], requests: u32) -> Option<u32> {
        let mut contest = Contest::default();
        (1..=requests).find(|_| contest.judge(asked, &saved, 0) != 0)
    }

    #[test]
    fn a_wide_lead_is_believed_soon_and_a_narrow_one_late() {
        let wide = taken_over(10.0, [2.0, 7.0, 2.0], 10_000).expect("half of all");
        let narrow = taken_over(10.0, [5.0, 5.5, 5.0], 10_000).expect("a twentieth");
        assert!(20 < wide && wide < narrow, "{wide} {narrow}");
    }

    #[test]
    fn who_leads_by_less_than_it_takes_never_takes_over() {
        assert_eq!(taken_over(10.0, [5.0, 5.09, 5.0], 100_000), None);
        assert_eq!(taken_over(10.0, [5.0; MANY], 100_000), None);
        assert_eq!(taken_over(0.0, [0.0; MANY], 100_000), None);
    }

    #[test]
    fn equals_that_are_told_apart_by_every_request_do_not_change_places() {
        let mut contest = Contest::default();
        for request in 0..100_000 {
            let saved = if request % 2 == 0 {
                [10.0, 0.0, 5.0]
            } else {
                [0.0, 10.0, 5.0]
            };
            assert_eq!(contest.judge(10.0, &saved, 0), 0, "{request}");
        }
        assert_eq!((contest.judged(), contest.changes()), (100_000, 0));
        let [(first, _), (second, _), (third, _)] = contest.standings();
        assert!((first - second).abs() < 0.01 && (third - 0.5).abs() < 0.01);
    }
}
