//! The last step of a drain: other members retain this node's prompts. A prompt is released here only once one of them does.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use ultrakv_actors::{DomainTag, RetainError, RetainedChain};
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::metadata::{JobKind, MemberState};
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::message::{Request, Response, words};
use crate::retain::TIMEOUT;

/// The chains of one step, and how many of them are offered at once.
const STEP_CHAINS: usize = 256;
const OFFERS_MAX: usize = 8;
const INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a refusal, since an attempt may copy blocks.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How far a node has handed its retained prompts over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HandOver {
    #[default]
    Idle,
    Running,
    Refused(RetainError),
    /// All were moved. Those that the node retains later follow them.
    Done,
}

type Path = (RetainedChain, DomainTag, Vec<BlockKey>);

impl Prompts {
    /// Starts handing over, once a drain has copied this node's blocks. Returns what the drain still waits for.
    pub fn hand_over(&self) -> Option<String> {
        let mut state = self.hand_over.lock();
        if *state == HandOver::Idle {
            *state = HandOver::Running;
        }
        match *state {
            HandOver::Done => None,
            _ if self.node.cache.retained_paths(1).is_empty() => None,
            HandOver::Refused(error) => Some(format!(
                "no other member takes a kept prompt ({}); release it, or raise the quota or capacity",
                error.code()
            )),
            HandOver::Idle | HandOver::Running => Some("moving kept prompts".to_owned()),
        }
    }

    /// Whether this node has handed its prompts over and will erase its blocks, so that it can promise no more.
    pub(crate) fn is_about_to_leave(&self) -> bool {
        let leaving = JobKind::Drain {
            node: self.node.me,
            then_leave: true,
        };
        let is_done = *self.hand_over.lock() == HandOver::Done;
        is_done
            && self
                .node
                .consensus
                .view()
                .jobs()
                .running()
                .any(|job| job.kind == leaving)
    }

    /// Responds to a pin or release of this many chains, and records it if the prompt is moving.
    pub(crate) fn changed(&self, id: u64, request: Request, chains: usize) -> Response {
        if let Some(change) = self.moving.lock().get_mut(&id)
            && chains > 0
        {
            *change = Some(request);
        }
        Response::Changed(chains)
    }

    fn change_of(&self, chain: &RetainedChain) -> Option<Request> {
        self.moving.lock().get(&chain.prompt.id).cloned().flatten()
    }

    fn begin_step(&self) -> Vec<Path> {
        let mut moving = self.moving.lock();
        let paths = self.node.cache.retained_paths(STEP_CHAINS);
        moving.clear();
        moving.extend(paths.iter().map(|(chain, ..)| (chain.prompt.id, None)));
        paths
    }

    /// Moves the retained prompts from the call of [`Self::hand_over`] until the drain is undone.
    pub(crate) async fn move_retained(self: &Arc<Self>) -> ! {
        let mut pause = INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            if *self.hand_over.lock() == HandOver::Idle {
                continue;
            }
            let state = if self.members_up().contains(&self.node.me) {
                HandOver::Idle
            } else {
                self.move_all()
                    .await
                    .map_or_else(HandOver::Refused, |()| HandOver::Done)
            };
            *self.hand_over.lock() = state;
            pause = match state {
                HandOver::Refused(_) => RETRY_DELAY,
                _ => INTERVAL,
            };
        }
    }

    fn members_up(&self) -> Vec<NodeId> {
        let view = self.node.consensus.view();
        let up = view
            .members()
            .present()
            .filter(|(node, it)| it.state == MemberState::Up && self.responds(*node));
        up.map(|(node, _)| node).collect()
    }

    async fn move_all(self: &Arc<Self>) -> Result<(), RetainError> {
        let cache = &self.node.cache;
        loop {
            let paths = self.begin_step();
            let offers = Vec::from_iter(paths.iter().map(|path| self.move_chain(path)));
            let outcomes: Vec<_> = stream::iter(offers).buffered(OFFERS_MAX).collect().await;
            let moved = paths.iter().zip(&outcomes).filter(|(_, it)| it.is_ok());
            let moved = BTreeSet::from_iter(
                moved.map(|((chain, _, keys), _)| (keys.last(), chain.prompt.id)),
            );
            cache
                .release_retained(|key, prompt, _, _| moved.contains(&(Some(key), prompt.id)))
                .await;
            outcomes.into_iter().collect::<Result<(), _>>()?;
            if paths.len() < STEP_CHAINS {
                return Ok(());
            }
        }
    }

    /// Offers a chain to one member after another. Those that lack blocks get them only if no other takes it.
    async fn move_chain(self: &Arc<Self>, path: &Path) -> Result<(), RetainError> {
        let mut outcome = Err(RetainError::Unavailable);
        let mut lacking = Vec::new();
        let mut members = self.members_up();
        members.retain(|node| *node != self.node.me);
        for node in members {
            match self.offer(node, path).await {
                Ok(()) => return Ok(()),
                Err(RetainError::NotCached) => lacking.push(node),
                refusal => outcome = refusal,
            }
        }
        for node in lacking {
            let _copying = self.copying.lock().await;
            if self.change_of(&path.0).is_some() || self.members_up().contains(&self.node.me) {
                break;
            }
            self.node.local.send_chain(node, &path.2).await;
            outcome = self.offer(node, path).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    async fn offer(self: &Arc<Self>, node: NodeId, path: &Path) -> Result<(), RetainError> {
        let (chain, tag, keys) = path;
        let deadline = self.node.clock.deadline(TIMEOUT);
        // The next step sees what has become of it.
        if self.change_of(chain).is_some() {
            return Err(RetainError::Unavailable);
        }
        let keys = keys.iter().map(words).collect();
        let request = Request::Retain(*tag, chain.prompt.clone(), vec![keys]);
        let Some(Response::Retained(refusal)) = self.call(node, request, deadline).await else {
            return Err(RetainError::Unavailable);
        };
        refusal.map_or(Ok(()), Err)?;
        let is_pinned = chain.until_unix_ms.is_none();
        let pin = is_pinned.then_some(Request::Pin(chain.prompt.id));
        // A change may have reached the member before the offer did.
        for request in pin.into_iter().chain(self.change_of(chain)) {
            let response = self.call(node, request, deadline).await;
            response.ok_or(RetainError::Unavailable)?;
        }
        Ok(())
    }
}
