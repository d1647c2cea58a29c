//! Joins the requests of the writers of a chain's parts, such as the ranks of one engine.
//!
//! A block's parts are consecutive links of its chain, so lookups, placement, eviction and retention see one chain. No link may
//! precede its parent, so the writers store in *rounds*. The last writer to arrive leads a round: it runs an ordinary store of the
//! blocks that all have offered, and each writer's task fills the pages of its own part.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, oneshot};
use ultrakv_cache::BlockKey;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::Item;

use super::Shared;
use super::handles::Resolved;
use super::load::window_length;
use super::locate::Placement;
use super::namespace::Request;
use super::receive::{ClientInput, Incomplete, Input};
use super::store::{Outcome, Store};
use crate::upload::{Upload, UploadPart};

/// How many lookups, and how many rounds, a node remembers. Eight engines begin some hundreds in a second.
const JOINS_MAX: usize = 16_384;
/// A writer waits for the others for this fraction of its request's time. Its engine cannot reuse the pages meanwhile.
const WAIT_DIVISOR: u32 = 8;
/// A run may be relayed in one frame, so it is no larger than that of a single GPU.
const RUN_BYTES_MAX: u64 = 48 << 20;

/// Identifies the requests that belong together. Only clients of one namespace can name the same block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JoinKey {
    /// The number that the writers have agreed on.
    pub(super) id: u64,
    pub(super) block: BlockKey,
    pub(super) start: usize,
}

/// A node's recent joins.
#[derive(Default)]
pub(super) struct Joins {
    placements: Mutex<Recent<Arc<OnceCell<Placement>>>>,
    rounds: Mutex<Recent<Round>>,
}

/// A map that forgets its oldest keys.
#[derive(Default)]
struct Recent<V> {
    values: BTreeMap<JoinKey, V>,
    order: VecDeque<JoinKey>,
}

impl<V: Default> Recent<V> {
    fn entry(&mut self, key: JoinKey) -> &mut V {
        if !self.values.contains_key(&key) {
            self.order.push_back(key);
        }
        if self.order.len() > JOINS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
        self.values.entry(key).or_default()
    }
}

enum Round {
    /// The offers so far, by part.
    Open(BTreeMap<usize, Offer>),
    /// It has begun or was given up. A late writer learns that at once, and so catches up with the others.
    Closed,
}

impl Default for Round {
    fn default() -> Self {
        Self::Open(BTreeMap::new())
    }
}

/// The items that one writer has ready. Dropping it tells the writer that nothing was stored.
struct Offer {
    items: Vec<Item>,
    /// The chain as this writer has named it.
    chain: Arc<Resolved>,
    run_length: usize,
    commands: mpsc::Sender<Command>,
}

/// A message from the leader of a round to a writer.
enum Command {
    /// Receive your next items into these blocks, and return them.
    Fill(UploadPart, oneshot::Sender<UploadPart>),
    /// The round has ended, with these outcomes of whole blocks.
    End(Vec<Outcome>),
}

impl Joins {
    /// The result of a lookup, which the first writer fills in. All then start at the same block and go to the same node.
    pub(super) fn placement(&self, key: JoinKey) -> Arc<OnceCell<Placement>> {
        Arc::clone(self.placements.lock().entry(key))
    }

    /// Adds an offer to its round. The writer that completes the round gets all offers.
    fn offer(&self, key: JoinKey, request: &Request, offer: Offer) -> Option<Vec<Offer>> {
        let mut rounds = self.rounds.lock();
        let round = rounds.entry(key);
        let Round::Open(offers) = round else {
            return None;
        };
        offers.insert(request.part, offer);
        if offers.len() < request.parts {
            return None;
        }
        let offers = std::mem::take(offers);
        *round = Round::Closed;
        Some(offers.into_values().collect())
    }

    /// Gives a round up, unless it has begun.
    fn close(&self, key: JoinKey) {
        let round = std::mem::replace(self.rounds.lock().entry(key), Round::Closed);
        if matches!(round, Round::Open(_)) {
            metrics::counter!("ultrakv_binary_joins_failed_total").increment(1);
        }
    }
}

/// Stores one writer's part of some blocks. Returns the outcomes of the whole blocks, at least up to the first that is not stored.
pub(super) async fn store_part(
    shared: &Shared,
    request: &Request,
    input: &mut ClientInput<'_>,
) -> Result<Vec<Outcome>, Problem> {
    let mut outcomes = Vec::new();
    while let items @ [first, ..] = input.unread()
        && outcomes.last() != Some(&Outcome::NotStored)
        && let Some(key) = request.join_key(first.position() / request.parts)
    {
        input.ready(first).await?;
        let (commands, inbox) = mpsc::channel(1);
        let offer = Offer {
            items: items.to_vec(),
            chain: Arc::clone(&request.resolved),
            run_length: input.run_length(items),
            commands,
        };
        let offers = shared.joins.offer(key, request, offer);
        let leading = async {
            match offers {
                Some(offers) => lead(shared, request, offers).await,
                None => Ok(()),
            }
        };
        let following = follow(shared, request, key, input, inbox);
        let (led, followed) = join(leading, following).await;
        outcomes.extend(followed?);
        led?;
    }
    Ok(outcomes)
}

/// Serves the leader's commands until the round ends.
async fn follow(
    shared: &Shared,
    request: &Request,
    key: JoinKey,
    input: &mut ClientInput<'_>,
    mut inbox: mpsc::Receiver<Command>,
) -> Result<Vec<Outcome>, Problem> {
    let state = &shared.state;
    let wait = state.clock.remaining(request.deadline) / WAIT_DIVISOR;
    let mut command = match tokio::time::timeout(wait, inbox.recv()).await {
        Ok(command) => command,
        Err(_) => {
            shared.joins.close(key);
            inbox.recv().await
        }
    };
    loop {
        let (part, reply) = match command {
            Some(Command::Fill(part, reply)) => (part, reply),
            Some(Command::End(outcomes)) => return Ok(outcomes),
            None => return Ok(vec![Outcome::NotStored]),
        };
        let mut upload = Upload::from_part(state, part, request.deadline);
        let run = &input.unread()[..upload.len()];
        let filled = input.fill(&mut upload, run).await;
        filled.map_err(|incomplete| incomplete.problem)?;
        // Without a leader, the inbox is closed too.
        drop(reply.send(upload.into_part()));
        command = inbox.recv().await;
    }
}

/// Stores the blocks that all writers have offered, and tells each the outcomes.
async fn lead(shared: &Shared, request: &Request, offers: Vec<Offer>) -> Result<(), Problem> {
    let common = offers.iter().map(|offer| offer.blocks_within(request));
    let blocks = common.min().unwrap_or(0);
    let parts_of = |block| offers.iter().filter_map(move |it| it.items.get(block));
    let items: Vec<Item> = (0..blocks).flat_map(parts_of).copied().collect();
    let mut writers = Writers {
        offers: &offers,
        run_bytes_max: RUN_BYTES_MAX.min(shared.state.cluster.cache().bytes_max() / 32),
        has_lost_writer: false,
    };
    let mut store = Store::new(&shared.state, request);
    let result = store.store(&mut writers, &items).await;
    let mut outcomes = store.into_outcomes();
    outcomes.resize(items.len(), Outcome::NotStored);
    let outcomes = Vec::from_iter(outcomes.chunks(offers.len()).map(Outcome::of_parts));
    for offer in &offers {
        drop(offer.commands.send(Command::End(outcomes.clone())).await);
    }
    // A writer that has failed reports its own error.
    if writers.has_lost_writer {
        Ok(())
    } else {
        result
    }
}

/// The writers of a round, as the input of one store.
struct Writers<'a> {
    offers: &'a [Offer],
    run_bytes_max: u64,
    has_lost_writer: bool,
}

impl Offer {
    /// How many leading items are of the same chain as the leader's request. Writers may have chosen one number by mistake.
    fn blocks_within(&self, leader: &Request) -> usize {
        let is_common = |item: &&Item| {
            leader.addresses().get(item.position()) == self.chain.addresses.get(item.position())
        };
        self.items.iter().take_while(is_common).count()
    }

    async fn fill(&self, part: UploadPart) -> Option<UploadPart> {
        let (reply, filled) = oneshot::channel();
        self.commands.send(Command::Fill(part, reply)).await.ok()?;
        filled.await.ok()
    }
}

impl Input for Writers<'_> {
    fn run_length(&self, items: &[Item]) -> usize {
        let length = self
            .offers
            .iter()
            .map(|it| it.run_length)
            .min()
            .unwrap_or(1);
        let items = &items[..items.len().min(length.max(self.offers.len()))];
        window_length(items, self.run_bytes_max)
    }

    async fn ready(&mut self, _item: &Item) -> Result<(), Problem> {
        // Each writer has waited before its offer.
        Ok(())
    }

    async fn fill(&mut self, upload: &mut Upload<'_>, run: &[Item]) -> Result<(), Incomplete> {
        let count = self.offers.len();
        // A run can begin inside a block.
        let first = run.first().map_or(0, |item| item.position() % count);
        let offers = self.offers.iter().cycle().skip(first);
        let fills = offers
            .zip(upload.split(count))
            .map(|(offer, part)| offer.fill(part));
        let fills = Vec::from_iter(fills);
        let Some(parts) = join_all(fills).await.into_iter().collect() else {
            self.has_lost_writer = true;
            return Err(Problem::busy("the writer of another part has failed").into());
        };
        Ok(upload.merge(parts)?)
    }
}
