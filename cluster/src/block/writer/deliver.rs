//! Sends a run of blocks to a writer's nodes. A block is never given up while this node could store it instead.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, PutError, RequestError, Stored};
use ultrakv_base::to_u64;
use ultrakv_cache::PutRefusal;
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;

use super::{ChainWriter, Route};
use crate::block::local::{Listing, WriteTerms};
use crate::block::message::Code;
use crate::block::recent::Copies;
use crate::block::router::Inner;
use crate::block::send::request_error;
use crate::block::telemetry;

/// The time within which the directory lists a newly stored block.
const LISTED_WITHIN: Duration = Duration::from_secs(3);

/// The result of writing a run to one node.
#[derive(Default)]
pub(super) struct Delivery {
    /// The result for each block.
    pub(super) codes: Vec<Code>,
    /// Why the outcome of a block is unknown.
    error: Option<RequestError>,
}

impl Delivery {
    /// The number of leading blocks that the node has.
    fn taken(&self) -> usize {
        self.codes.iter().take_while(|it| it.is_stored()).count()
    }

    /// How much a node's result for a single block tells its client: that it was stored, that it was known, or why it was not.
    fn detail(&self) -> u8 {
        match self.codes.first() {
            Some(Code::Done) => 2,
            Some(Code::Unsure) | None => 0,
            Some(_) => 1,
        }
    }

    /// Takes over the results of sending the blocks from `first` on again.
    fn merge(&mut self, first: usize, again: Self) {
        for (code, again) in self.codes.iter_mut().skip(first).zip(again.codes) {
            if (*code, again) != (Code::Done, Code::Known) {
                *code = again;
            }
        }
        self.error = again.error;
    }
}

pub(super) fn bytes_of(run: &[BlockPut]) -> u64 {
    run.iter().map(|put| put.header.payload_bytes).sum()
}

type Deliveries = FuturesUnordered<BoxFuture<'static, (NodeId, Delivery)>>;

impl ChainWriter {
    /// As [`Self::put`], for blocks that are encoded already. They do not count as a client's writes.
    pub(crate) async fn put_encoded(
        &mut self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let is_whole = |put: &BlockPut| to_u64(put.payload.len()) == put.header.payload_bytes;
        if !run.iter().all(is_whole) {
            return Err(PutRefusal::Malformed.into());
        }
        let nodes = self.nodes.clone();
        let mut is_here = nodes.contains(&self.router.parts.me);
        let mut delivery = self.deliver_to_all(&nodes, run, deadline).await;
        if self.nodes.is_empty() {
            // The caller may try again.
            self.nodes = nodes;
            if self.may_stay_here(&delivery) {
                is_here = true;
                delivery = self.stay_here(run, deadline).await;
            }
        }
        self.count_offered(is_here, bytes_of(run), deadline).await;
        let stored = delivery.codes.iter().take_while(|code| code.is_stored());
        if let Some(fork) = self.find_fork(run, stored.map(|code| *code == Code::Known)) {
            let fork = std::slice::from_ref(fork);
            let terms = WriteTerms::for_client(Listing::Required, deadline);
            let list = |node: &NodeId| self.router.deliver(*node, &self.domain, fork, terms);
            Box::pin(join_all(self.nodes.iter().map(list))).await;
        }
        let outcomes = self.outcomes(delivery)?;
        self.advance(run);
        Ok(outcomes)
    }

    /// Whether this node should store a run that the chosen ones did not take. It should not if a block or its pin is at fault, or if a
    /// policy declined it, since it would evict better blocks here too. A chain that is out of space is better left unfinished.
    fn may_stay_here(&self, delivery: &Delivery) -> bool {
        let may_stay = |code: &Code| match code {
            Code::NoCapacity | Code::Quota | Code::TooLarge => self.is_named(),
            code => *code == Code::Unsure,
        };
        !self.nodes.contains(&self.router.parts.me) && delivery.codes.iter().all(may_stay)
    }

    /// Stores a run on this node, where the rest of the branch then stays too.
    async fn stay_here(&mut self, run: &[BlockPut], deadline: Deadline) -> Delivery {
        let me = self.router.parts.me;
        let chosen = std::mem::replace(&mut self.nodes, vec![me]);
        if !self.is_single() {
            self.first = run.first().map(|put| put.address);
            self.route = Route::Elsewhere;
            self.announce();
        }
        let terms = WriteTerms::for_client(self.listing(run), deadline);
        let delivery = self.router.deliver(me, &self.domain, run, terms).await;
        let stored = delivery.codes.iter().filter(|code| **code == Code::Done);
        telemetry::count(telemetry::STORED_OFF_TARGET, to_u64(stored.count()));
        if self.is_single() && delivery.taken() == 0 {
            self.nodes = chosen;
        }
        delivery
    }

    /// A lack of capacity is an error only for the first block. For a later one, it ends the stored prefix.
    fn outcomes(&self, delivery: Delivery) -> Result<Vec<Stored>, PutError> {
        // An engine treats a busy cache as a full one and continues. The writer of a named block gets the actual error.
        let unsure = match delivery.error {
            Some(error) if self.is_named() => error,
            _ => RequestError::Busy,
        };
        let outcome = |(index, code)| match code {
            Code::Done => Ok(Stored::Copies(self.copies())),
            Code::Known => Ok(Stored::Known),
            Code::TooLarge => Err(PutRefusal::TooLarge.into()),
            Code::Malformed => Err(PutRefusal::Malformed.into()),
            Code::NoCapacity if index == 0 => Err(PutRefusal::NoRoom.into()),
            Code::Quota if index == 0 => Err(PutRefusal::Quota.into()),
            Code::PinQuota if index == 0 => Err(PutRefusal::PinQuota.into()),
            Code::Unsure if index == 0 => Err(unsure.into()),
            _ => Ok(Stored::NotAdmitted),
        };
        delivery
            .codes
            .into_iter()
            .enumerate()
            .map(outcome)
            .collect()
    }

    /// Sends blocks that this node has just stored to the branch's other nodes.
    pub(super) async fn send_further_copies(&mut self, stored: &[BlockPut], deadline: Deadline) {
        let others = self.nodes[1..].to_vec();
        let addresses = Vec::from_iter(stored.iter().map(|put| put.address));
        let cache = &self.router.parts.cache;
        let Ok(blocks) = cache.peek(&self.domain, &addresses, deadline).await else {
            // The blocks are stored, and a repair makes the copies that are missing.
            self.nodes.truncate(1);
            return;
        };
        let copies = stored.iter().zip(blocks).map_while(|(put, block)| {
            block.map(|block| BlockPut {
                header: block.header,
                payload: block.payload,
                ..put.clone()
            })
        });
        self.deliver_to_all(&others, &Vec::from_iter(copies), deadline)
            .await;
    }

    /// Writes a run to these nodes in parallel, and drops those that are not known to have all of it. Returns the best result.
    async fn deliver_to_all(
        &mut self,
        nodes: &[NodeId],
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Delivery {
        let terms = WriteTerms::for_client(self.listing(run), deadline);
        let mut results = self.await_deliveries(nodes, run, terms).await;
        let has_all = |node: &NodeId| {
            let mut of_node = results.iter().filter(|(from, _)| from == node);
            of_node.any(|(_, delivery)| delivery.taken() == run.len())
        };
        self.nodes.retain(|it| !nodes.contains(it) || has_all(it));
        if self.nodes.len() > 1
            && let Some(last) = run.last()
        {
            let parts = &self.router.parts;
            let copies = Copies {
                nodes: self.nodes.clone(),
                until: parts.clock.deadline(LISTED_WITHIN),
            };
            parts.reports.copied.lock().record(last.address.key, copies);
        }
        // Of equal results, that of the first node speaks for the branch.
        results.sort_by_key(|(node, delivery)| {
            let position = nodes.iter().position(|it| it == node);
            let detail = self.is_single().then(|| delivery.detail());
            (delivery.taken(), detail, std::cmp::Reverse(position))
        });
        results.pop().unzip().1.unwrap_or_default()
    }

    /// Returns the nodes' results, as far as the acknowledgement waits for them.
    async fn await_deliveries(
        &self,
        nodes: &[NodeId],
        run: &[BlockPut],
        awaited: WriteTerms,
    ) -> Vec<(NodeId, Delivery)> {
        let router = &self.router;
        let me = router.parts.me;
        if nodes == [me] {
            return vec![(me, router.deliver(me, &self.domain, run, awaited).await)];
        }
        // These writes may arrive after the client's response, and after a deletion that followed it.
        let copy = Some(router.local.begin_copy());
        let terms = WriteTerms { copy, ..awaited };
        let shared: Arc<[BlockPut]> = run.into();
        let mut pending = Deliveries::new();
        for &node in nodes {
            let router = Arc::clone(router);
            let domain = self.domain;
            let run = Arc::clone(&shared);
            pending.push(Box::pin(async move {
                (node, router.deliver(node, &domain, &run, terms).await)
            }));
        }
        let mut is_early = self.is_acknowledged_early();
        let mut results = Vec::with_capacity(nodes.len());
        while let Some((node, mut delivery)) = pending.next().await {
            let taken = delivery.taken();
            if delivery.codes.get(taken) == Some(&Code::Deleted) {
                // The client is still waiting, so it stores the blocks anew. The other nodes will refuse their copies too.
                is_early = false;
                let again = router.deliver(node, &self.domain, &run[taken..], awaited);
                delivery.merge(taken, Box::pin(again).await);
            }
            let has_copy = delivery.taken() == run.len();
            results.push((node, delivery));
            if is_early && has_copy {
                self.finish_later(pending, run).await;
                break;
            }
        }
        results
    }

    /// Lets further copies continue in the background, until their deadline at most. At the limit it waits for them, which applies
    /// backpressure.
    async fn finish_later(&self, mut pending: Deliveries, run: &[BlockPut]) {
        let kib = u32::try_from(bytes_of(run).div_ceil(1 << 10)).unwrap_or(u32::MAX);
        let finish = async move { while pending.next().await.is_some() {} };
        let Ok(permit) = Arc::clone(&self.router.later_copies).try_acquire_many_owned(kib) else {
            return finish.await;
        };
        tokio::spawn(trace::propagate(async move {
            finish.await;
            drop(permit);
        }));
    }
}

impl Inner {
    /// Writes a run to one node, this one or another.
    pub(super) async fn deliver(
        &self,
        node: NodeId,
        domain: &Domain,
        run: &[BlockPut],
        terms: WriteTerms,
    ) -> Delivery {
        let parts = &self.parts;
        let mut delivery = Delivery::default();
        if run.is_empty() {
            return delivery;
        }
        if node != parts.me {
            match self.sender.send_in_time(node, domain, run, terms).await {
                Ok(codes) => delivery.codes = codes,
                Err(error) => delivery.error = Some(request_error(&error)),
            }
            delivery.codes.resize(run.len(), Code::Unsure);
            parts
                .reports
                .loads
                .lock()
                .expect(node, domain, bytes_of(run));
            return delivery;
        }
        let mut terms = terms;
        for put in run {
            let stored = self.local.put(domain, put.clone(), terms).await;
            let code = stored.unwrap_or(Code::Unsure);
            delivery.codes.push(code);
            if !code.is_stored() {
                delivery.error = stored.err();
                break;
            }
            terms.listing = Listing::Optional;
        }
        delivery.codes.resize(run.len(), Code::NotAdmitted);
        delivery
    }
}
