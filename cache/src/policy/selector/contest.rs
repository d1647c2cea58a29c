//! A CUSUM test that decides, from the candidates' savings, when the selector switches policy.
//!
//! # Source
//! Page, "Continuous inspection schemes", Biometrika 1954. Evidence that a rival is better accumulates per request and never
//! falls below zero; the rival takes over at a threshold. A wide lead is detected quickly, a narrow one slowly, and equal
//! candidates never switch. Each request adds its contribution to the likelihood ratio of two hypotheses: that the rival leads by
//! twice [`LEAD_MIN`], and that it does not lead.

use crate::policy::selector::CANDIDATE_COUNT;

/// Minimum lead of a rival, as a fraction of the requested cost. A smaller lead never causes a switch.
const LEAD_MIN: f64 = 0.01;

/// Evidence (natural log odds) at which a rival takes over. For a rival that is no better, it is reached at most once in some ten
/// thousand requests.
pub(super) const EVIDENCE_THRESHOLD: f64 = 5.0;

/// Window of the moving averages, in requests.
const WINDOW: u32 = 1_024;

/// Prior noise, as a number of requests that one candidate saved and another did not. It keeps the first few differences from
/// causing a switch.
const PRIOR_NOISE_REQUESTS: f64 = 20.0;

/// State of the comparison between the candidates.
#[derive(Debug, Default)]
pub(super) struct Contest {
    /// Requests evaluated since the last restart.
    evaluated: u32,
    /// Moving averages of the requested cost, of its square, and of the square of the widest difference in savings.
    cost: f64,
    cost_square: f64,
    gap_square: f64,
    /// Mean of the cost that each candidate saved.
    saved: [f64; CANDIDATE_COUNT],
    /// Each candidate's evidence against the leader.
    evidence: [f64; CANDIDATE_COUNT],
    /// Number of leader changes.
    changes: u32,
}

impl Contest {
    /// Records a request's cost and each candidate's saving. Returns the leader from now on.
    pub(super) fn record(
        &mut self,
        cost: f64,
        saved: &[f64; CANDIDATE_COUNT],
        leader: usize,
    ) -> usize {
        self.evaluated = self.evaluated.saturating_add(1);
        let newest = 1.0 / f64::from(self.evaluated.min(WINDOW));
        let update_mean = |mean: &mut f64, latest: f64| *mean += (latest - *mean) * newest;
        let of_leader = saved.get(leader).copied().unwrap_or(0.0);
        let leads = saved.map(|saved| saved - of_leader);
        let widest = leads
            .iter()
            .fold(0.0_f64, |widest, lead| widest.max(lead.abs()));
        update_mean(&mut self.cost, cost);
        update_mean(&mut self.cost_square, cost * cost);
        update_mean(&mut self.gap_square, widest * widest);
        for (mean, saved) in self.saved.iter_mut().zip(saved) {
            update_mean(mean, *saved);
        }
        let noise = self.gap_square + self.cost_square * PRIOR_NOISE_REQUESTS * newest;
        if noise > 0.0 {
            let weight = 2.0 * LEAD_MIN * self.cost / noise;
            for (evidence, lead) in self.evidence.iter_mut().zip(leads) {
                *evidence = (*evidence + weight * (lead - LEAD_MIN * cost)).max(0.0);
            }
        }
        let evidence = self.evidence.iter().copied().enumerate();
        match evidence.max_by(|(_, a), (_, b)| a.total_cmp(b)) {
            Some((rival, evidence)) if EVIDENCE_THRESHOLD <= evidence => {
                self.evidence = [0.0; CANDIDATE_COUNT];
                self.changes += 1;
                rival
            }
            _ => leader,
        }
    }

    /// Discards all observations, keeping only the number of leader changes.
    pub(super) fn restart(&mut self) {
        *self = Self {
            changes: self.changes,
            ..Self::default()
        };
    }

    /// Requests evaluated since the last restart.
    pub(super) const fn evaluated(&self) -> u32 {
        self.evaluated
    }

    /// Number of leader changes.
    pub(super) const fn changes(&self) -> u32 {
        self.changes
    }

    /// Returns for each candidate the fraction of the requested cost that it saved recently, and its evidence.
    pub(super) fn results(&self) -> [(f64, f64); CANDIDATE_COUNT] {
        let part = |saved: f64| {
            if self.cost > 0.0 {
                saved / self.cost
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

    /// Repeats one request up to `requests` times. Returns after how many the leader changed.
    fn requests_until_switch(
        cost: f64,
        saved: [f64; CANDIDATE_COUNT],
        requests: u32,
    ) -> Option<u32> {
        let mut contest = Contest::default();
        (1..=requests).find(|_| contest.record(cost, &saved, 0) != 0)
    }

    #[test]
    fn wide_lead_switches_sooner_than_a_narrow_one() {
        let wide = requests_until_switch(10.0, [2.0, 7.0, 2.0], 10_000).expect("half of all");
        let narrow = requests_until_switch(10.0, [5.0, 5.5, 5.0], 10_000).expect("a twentieth");
        assert!(20 < wide && wide < narrow, "{wide} {narrow}");
    }

    #[test]
    fn lead_below_the_minimum_never_switches() {
        assert_eq!(requests_until_switch(10.0, [5.0, 5.09, 5.0], 100_000), None);
        assert_eq!(
            requests_until_switch(10.0, [5.0; CANDIDATE_COUNT], 100_000),
            None
        );
        assert_eq!(
            requests_until_switch(0.0, [0.0; CANDIDATE_COUNT], 100_000),
            None
        );
    }

    #[test]
    fn equal_but_noisy_candidates_never_switch() {
        let mut contest = Contest::default();
        for request in 0..100_000 {
            let saved = if request % 2 == 0 {
                [10.0, 0.0, 5.0]
            } else {
                [0.0, 10.0, 5.0]
            };
            assert_eq!(contest.record(10.0, &saved, 0), 0, "{request}");
        }
        assert_eq!((contest.evaluated(), contest.changes()), (100_000, 0));
        let [(first, _), (second, _), (third, _)] = contest.results();
        assert!((first - second).abs() < 0.01 && (third - 0.5).abs() < 0.01);
    }
}
