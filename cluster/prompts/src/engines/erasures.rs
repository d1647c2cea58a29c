//! Passes erasures on to the engines, and learns when they have evicted the users' pages.
//!
//! An engine's report names the position in the log of deletions that it has applied. The response has the users who were erased since.
//! It is held back until there are some, so an erasure need not wait for the next report.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use ultrakv_cache::Now;
use ultrakv_cluster_protocol::metadata::{After, View};

use super::{EngineState, Row, SILENT_MS};
use crate::Prompts;
use crate::message::Response;

/// The longest that a response is held back, which is the interval of the reports.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// The longest that one request of an erasure waits for this node's engines.
const CONFIRM_WAIT: Duration = Duration::from_millis(500);
/// How far the clocks of the members, which date the erasures, may differ.
const CLOCK_SKEW_MS: u64 = 60_000;

/// A position in a log of deletions. Engines pass it back unread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineCursor {
    /// The cluster, or the data folder of a standalone node.
    log: String,
    /// A standalone node counts positions anew in each run.
    run: Option<String>,
    position: u64,
}

/// The erasures that an engine has yet to apply.
#[derive(Debug)]
pub struct ErasedSalts {
    /// The position after them; `None` while this node has joined no cluster, or lacks the service.
    pub cursor: Option<EngineCursor>,
    /// `None` if the engine must drop the pages of all users.
    pub salts: Option<Vec<String>>,
}

/// How far an engine has got with one erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Progress {
    /// Its token is refused.
    Refused,
    Silent,
    Awaited,
    /// It takes no erasures.
    Unable,
    Confirmed,
    /// Its own cache has ended with it.
    Stopped,
}

/// An engine, as an erasure needs to know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    pub(crate) service: String,
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) server_id: Option<String>,
    pub(crate) other_caches: Vec<String>,
    pub(crate) progress: Progress,
}

impl Row {
    fn progress(&self, position: u64, now: Now) -> Progress {
        match self.state(now) {
            EngineState::Stopped => Progress::Stopped,
            _ if !self.report.erases => Progress::Unable,
            _ if self.position >= Some(position) => Progress::Confirmed,
            EngineState::Up => Progress::Awaited,
            EngineState::Silent => Progress::Silent,
        }
    }
}

impl Prompts {
    fn log_end(&self, view: &View, service: &str) -> Option<EngineCursor> {
        let (_, keyring) = view.services().find(service)?;
        let position = view.deletions_end();
        Some(match self.node.earlier_erasures {
            Some(_) => EngineCursor {
                // Such a node has a new id in each run, but its folder keeps the services' secrets.
                log: format!("{:016x}", keyring.key_source().salt_prefix().service),
                run: Some(self.node.boot.to_string()),
                position,
            },
            None => EngineCursor {
                log: view.cluster()?.to_string(),
                run: None,
                position,
            },
        })
    }

    /// A cursor's position, if it is one of this node's log.
    pub(super) fn position_of(&self, service: &str, cursor: &EngineCursor) -> Option<u64> {
        let end = self.log_end(&self.node.consensus.view(), service)?;
        (end.log == cursor.log && end.run == cursor.run).then_some(cursor.position)
    }

    /// The erasures for an engine with a token of `service`, once there are any or the time for its next report has come. It got
    /// `cursor` `age_ms` ago; without one, it started then.
    pub async fn await_erasures(
        &self,
        service: &str,
        cursor: Option<&EngineCursor>,
        age_ms: u64,
    ) -> ErasedSalts {
        let now_unix_ms = self.node.clock.unix().0;
        let after = After {
            position: cursor.and_then(|it| self.position_of(service, it)),
            unix_ms: now_unix_ms.saturating_sub(age_ms.saturating_add(CLOCK_SKEW_MS)),
        };
        if let Some(position) = after.position {
            let erased = self.erased_after(service, cursor, after);
            if erased.salts.as_ref().is_none_or(|it| !it.is_empty()) {
                return erased;
            }
            let mut wanted = self.engines.wanted.subscribe();
            let is_wanted = async { wanted.wait_for(|it| *it > position).await.is_ok() };
            let _due = timeout(HOLD_MAX, is_wanted).await;
        }
        self.erased_after(service, cursor, after)
    }

    fn erased_after(
        &self,
        service: &str,
        cursor: Option<&EngineCursor>,
        after: After,
    ) -> ErasedSalts {
        let view = self.node.consensus.view();
        let end = self.log_end(&view, service);
        let unchanged = cursor.filter(|_| end.is_some());
        // This node may be behind the one that gave out the cursor.
        let Some(end) = end.filter(|end| Some(end.position) > after.position) else {
            return ErasedSalts {
                cursor: unchanged.cloned(),
                salts: Some(Vec::new()),
            };
        };
        // Nobody knows what another cluster has erased since.
        let mut salts = cursor.is_none_or(|it| it.log == end.log).then(Vec::new);
        let earlier = self.node.earlier_erasures.iter();
        let earlier = earlier.filter(|_| after.position.is_none());
        for erasures in earlier.chain(view.user_erasures()) {
            let more = erasures.salts_on_engine(view.services(), service, after);
            salts = salts.zip(more).map(|(salts, more)| [salts, more].concat());
        }
        ErasedSalts {
            cursor: Some(end),
            salts,
        }
    }

    /// Has this node's engines apply the erasures up to a position, and waits briefly for them.
    pub(crate) async fn confirm_here(&self, position: u64) -> Response {
        let engines = &self.engines;
        let clock = &self.node.clock;
        let mut confirmed = engines.confirmed.subscribe();
        let known = position.min(self.node.consensus.view().deletions_end());
        engines.wanted.send_modify(|it| *it = known.max(*it));
        let is_awaited = |row: &Row| row.progress(position, clock.now()) == Progress::Awaited;
        let all_confirmed = async {
            while engines.rows.lock().values().any(is_awaited) {
                let _never_closed = confirmed.changed().await;
            }
        };
        let _late = timeout(CONFIRM_WAIT, all_confirmed).await;
        let now = clock.now();
        let mut confirmations = engines.read(now, |service, row| Confirmation {
            service: service.to_owned(),
            id: row.report.id.clone(),
            name: row.report.name.clone(),
            server_id: row.report.server_id.clone(),
            other_caches: row.report.other_caches.clone(),
            progress: row.progress(position, now),
        });
        confirmations.extend(self.refused_engines().into_iter().map(|it| Confirmation {
            service: String::new(),
            id: format!("{} at {}", it.name, it.address),
            name: it.name,
            server_id: None,
            other_caches: Vec::new(),
            progress: Progress::Refused,
        }));
        let knows_all = now.since_ms(engines.started) >= SILENT_MS;
        Response::Engines(knows_all, confirmations)
    }
}
