//! The holder's side of tenures: when it sent a request, and until when it may serve.

use std::collections::VecDeque;

use ultrakv_wire::Incarnation;

use super::{TenureGrant, TenureRequest};

/// Maximum remembered tenure requests. A grant for an older one is useless, because its tenure is nearly over.
pub const REQUESTS_MAX: usize = 16;

/// One node incarnation's tenure: until when it may serve as owner.
#[derive(Clone, Debug)]
pub struct Holder {
    me: Incarnation,
    /// Upper bound on the length of a tenure, regardless of the grant.
    tenure_us_max: u64,
    number: u64,
    /// Number and send time of the tenure requests that may still be granted, oldest first.
    requests: VecDeque<(u64, u64)>,
    until_us: Option<u64>,
}

impl Holder {
    /// Creates a holder without a tenure.
    #[must_use]
    pub const fn new(me: Incarnation, tenure_us_max: u64) -> Self {
        Self {
            me,
            tenure_us_max,
            number: 0,
            requests: VecDeque::new(),
            until_us: None,
        }
    }

    /// Creates the next tenure request. `now_us` must be read *before* the request is sent. One request every 100 ms keeps a tenure of 360
    /// ms alive through two lost responses. Everything applied up to `applied_index` must have reached the components that serve.
    pub fn request(&mut self, now_us: u64, applied_index: u64) -> TenureRequest {
        self.number += 1;
        if self.requests.len() >= REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back((self.number, now_us));
        TenureRequest {
            holder: self.me,
            number: self.number,
            applied_index,
        }
    }

    /// Records a grant, which may be late or duplicated. Each counts from when its own request was sent, and the latest end wins.
    /// Grants for another incarnation or an unknown request are ignored.
    pub fn granted(&mut self, grant: TenureGrant) {
        let sent = self
            .requests
            .iter()
            .find(|(number, _)| *number == grant.number);
        if let (true, Some((_, sent_us))) = (grant.holder == self.me, sent) {
            let tenure_us = grant.tenure_us.min(self.tenure_us_max);
            let until_us = sent_us.saturating_add(tenure_us);
            self.until_us = self.until_us.max(Some(until_us));
        }
    }

    /// Whether the node may serve at this moment. The time must be read after what is served was read.
    #[must_use]
    pub fn is_held(&self, now_us: u64) -> bool {
        self.until_us.is_some_and(|until_us| now_us < until_us)
    }

    /// The end of the tenure, on this node's clock; none when none was ever granted.
    #[must_use]
    pub const fn until_us(&self) -> Option<u64> {
        self.until_us
    }
}
