//! Tests that the directory matches what the shards hold, despite failures of batches and actors.

use proptest::prelude::*;
use ultrakv_actors::BootId;
use ultrakv_actors::clock::Now;
use ultrakv_cache::{BlockKey, Codec};
use ultrakv_cluster_protocol::directory::{DirectoryIncarnation, Form};

use super::*;
use crate::block::feed::{Batch, PageRequest};

const SHARDS: usize = 2;
const KEYS: usize = 24;
/// The block that is added last. Its report exposes any earlier report that was lost.
const LAST: usize = KEYS - 1;

fn key(number: usize) -> BlockKey {
    let mut bytes = [0; 32];
    bytes[0] = u8::try_from(number).unwrap();
    bytes[31] = u8::try_from(number % 3).unwrap();
    BlockKey::from_bytes(bytes)
}

fn location(number: usize) -> RecordLocation {
    RecordLocation {
        slot: key(number).slot(),
        key: ultrakv_cluster_protocol::directory::DirectoryKey::of(&key(number)),
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// A shard gets or loses a block.
    Change {
        shard: usize,
        number: usize,
    },
    /// A shard restarts.
    Restart(usize),
    /// A batch is built and committed.
    Send,
    /// A batch is built and may be applied, but its sender does not learn the outcome. It may arrive again later.
    SendInDoubt {
        applied: bool,
    },
    /// A batch is lost, but its sender receives a report that it was applied.
    Lose,
    /// The last batch with an unknown outcome arrives again, late.
    Replay,
    /// The reporting actor restarts.
    Resume,
    /// Inventory pages are requested, and either reported or never returned.
    Pages {
        responded: bool,
    },
    /// Pages are reported, but the actor is notified only later.
    LatePages,
    /// The actor is notified of the late pages.
    DeliverLatePages,
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        20 => (0..SHARDS, 0..LAST).prop_map(|(shard, number)| Step::Change { shard, number }),
        1 => (0..SHARDS).prop_map(Step::Restart),
        6 => Just(Step::Send),
        2 => any::<bool>().prop_map(|applied| Step::SendInDoubt { applied }),
        1 => Just(Step::Lose),
        1 => Just(Step::Replay),
        1 => Just(Step::Resume),
        3 => any::<bool>().prop_map(|responded| Step::Pages { responded }),
        2 => Just(Step::LatePages),
        2 => Just(Step::DeliverLatePages),
        2 => (0..1_500_u64).prop_map(Step::Wait),
    ];
    proptest::collection::vec(step, 1..160)
}

/// Returns the codec of a test block. It depends only on the block's number, since equal keys have equal values.
fn codec(number: usize) -> Codec {
    Codec::ALL[number % Codec::ALL.len()]
}

/// A model of one node: its shards as sets, its reports, and a directory.
struct Model {
    reports: BlockReports,
    directory: Arc<Directory>,
    held: [BTreeSet<usize>; SHARDS],
    incarnations: [u128; SHARDS],
    now: Now,
    rotation: usize,
    in_doubt: Option<Vec<u8>>,
    late_pages: Vec<(PageRequest, BootId, Option<u32>)>,
}

impl Model {
    fn new(waiting_max: usize) -> Self {
        let model = Self {
            reports: BlockReports::new(SHARDS, Tier::Host, waiting_max),
            directory: Directory::new(PLENTY),
            held: Default::default(),
            incarnations: [1, 1_001],
            now: Now(0),
            rotation: 0,
            in_doubt: None,
            late_pages: Vec::new(),
        };
        (0..SHARDS).for_each(|shard| model.reports.began(shard, model.incarnation(shard)));
        model
    }

    fn incarnation(&self, shard: usize) -> BootId {
        BootId::from_u128(self.incarnations[shard])
    }

    fn cut(&mut self) -> Option<Batch> {
        self.rotation += 1;
        self.reports.cut(node(A), self.rotation, self.now)
    }

    fn send(&mut self) -> bool {
        let Some(batch) = self.cut() else {
            return false;
        };
        let applied = self.directory.apply(&decode(&batch.bytes).unwrap());
        self.reports
            .settle(&batch.incarnations, Some(&applied), self.now);
        true
    }

    fn play(&mut self, step: &Step) {
        match *step {
            Step::Change { shard, number } => {
                if self.held[shard].remove(&number) {
                    self.reports
                        .vanished(shard, &key(number), key(number).slot());
                } else {
                    self.held[shard].insert(number);
                    self.reports
                        .appeared(shard, &key(number), &key(number), codec(number));
                }
            }
            Step::Restart(shard) => {
                self.held[shard].clear();
                self.incarnations[shard] += 1;
                self.reports.began(shard, self.incarnation(shard));
            }
            Step::Send => {
                self.send();
            }
            Step::SendInDoubt { applied } => {
                if let Some(batch) = self.cut() {
                    if applied {
                        self.directory.apply(&decode(&batch.bytes).unwrap());
                    }
                    self.reports.settle(&batch.incarnations, None, self.now);
                    self.in_doubt = Some(batch.bytes);
                }
            }
            Step::Lose => {
                if let Some(batch) = self.cut() {
                    let outcomes = batch
                        .incarnations
                        .iter()
                        .map(|boot| (*boot, ReportOutcome::Applied));
                    let applied = Applied {
                        outcomes: outcomes.collect(),
                        ..Applied::default()
                    };
                    self.reports
                        .settle(&batch.incarnations, Some(&applied), self.now);
                }
            }
            Step::Replay => {
                // A delayed batch cannot reopen an incarnation that the log knows has ended, since the log refuses it before the
                // directory sees it. So only current incarnations are replayed here.
                let present = |section: &Section| match section {
                    Section::Open(incarnation) => self.reports.is_present(incarnation.boot),
                    _ => true,
                };
                if let Some(bytes) = self.in_doubt.take() {
                    let sections = decode(&bytes).unwrap();
                    if sections.iter().all(present) {
                        self.directory.apply(&sections);
                    }
                }
            }
            Step::Resume => self.reports.resume(self.now),
            Step::Pages { responded } => self.pages(responded),
            Step::LatePages => {
                for request in self.reports.pages() {
                    let (boot, page) = (self.incarnation(request.shard), self.report_page(request));
                    self.late_pages.push((request, boot, page));
                }
            }
            Step::DeliverLatePages => {
                for (request, incarnation, next) in self.late_pages.drain(..) {
                    self.reports.paged(request, Some((incarnation, next)));
                }
            }
            Step::Wait(ms) => self.now = self.now.add_ms(ms),
        }
    }

    fn pages(&self, responded: bool) {
        for request in self.reports.pages() {
            let response =
                responded.then(|| (self.incarnation(request.shard), self.report_page(request)));
            self.reports.paged(request, response);
        }
    }

    /// Simulates a shard step: reports one page, and returns the next position.
    fn report_page(&self, request: PageRequest) -> Option<u32> {
        let count = usize::try_from(request.blocks_max).unwrap().min(5);
        let from = usize::try_from(request.from).unwrap();
        let end = KEYS.min(from + count);
        for number in self.held[request.shard].range(from..end) {
            let slot = key(*number).slot();
            self.reports
                .listed(request.shard, &key(*number), slot, codec(*number));
        }
        (end < KEYS).then(|| u32::try_from(end).unwrap())
    }

    /// As [`Self::quiesce`], followed by a final report from each shard.
    fn finish(&mut self) {
        self.quiesce();
        for shard in 0..SHARDS {
            self.play(&Step::Change {
                shard,
                number: LAST,
            });
        }
        self.quiesce();
    }

    /// Completes all work in progress.
    fn quiesce(&mut self) {
        self.play(&Step::DeliverLatePages);
        self.reports.resume(self.now);
        for _ in 0..400 {
            self.now = self.now.add_ms(300);
            while self.send() {}
            self.pages(true);
        }
        assert_eq!(self.reports.has_more(), (false, false));
    }

    /// Returns the shard and number of each block that the directory lists for live incarnations.
    fn listed(&self) -> BTreeSet<(usize, usize)> {
        let of = |number: usize| {
            let holders = self.directory.holders(location(number)).into_iter();
            holders.map(move |holder| {
                let form = Form::new(Tier::Host, codec(number).code());
                assert_eq!(Some(holder.form), form, "listed in another form");
                (usize::from(holder.incarnation.shard), number)
            })
        };
        (0..KEYS).flat_map(of).collect()
    }

    fn expected(&self) -> BTreeSet<(usize, usize)> {
        let shards = self.held.iter().enumerate();
        shards
            .flat_map(|(shard, held)| held.iter().map(move |number| (shard, *number)))
            .collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_directory_comes_to_list_what_the_shards_hold(steps in steps()) {
        let mut model = Model::new(1_000);
        steps.iter().for_each(|step| model.play(step));
        model.finish();
        prop_assert_eq!(model.listed(), model.expected());
    }

    #[test]
    fn under_overload_the_directory_may_lack_a_block_but_lists_none_that_is_gone(steps in steps(), waiting_max in 1..6_usize) {
        let mut model = Model::new(waiting_max);
        steps.iter().for_each(|step| model.play(step));
        model.finish();
        prop_assert!(model.listed().is_subset(&model.expected()));
        prop_assert!(model.reports.waiting() <= SHARDS * waiting_max);
    }
}

#[test]
fn batch_with_unknown_outcome_is_resent_unchanged_even_after_an_actor_restart() {
    let mut model = Model::new(1_000);
    model.play(&Step::Restart(0));
    model.play(&Step::Change {
        shard: 0,
        number: 1,
    });
    let batch = model.cut().unwrap();
    // Later changes wait for the batch in flight.
    model.play(&Step::Change {
        shard: 0,
        number: 2,
    });
    assert!(model.cut().is_none());
    model.reports.settle(&batch.incarnations, None, model.now);
    assert!(model.cut().is_none(), "at once again");
    let sections = |batch: &Batch| {
        let mut sections = decode(&batch.bytes).unwrap();
        sections.sort_by_key(|section| format!("{section:?}"));
        sections
    };
    model.now = model.now.add_ms(1_000);
    let again = model.cut().unwrap();
    assert_eq!(sections(&again), sections(&batch));
    assert!(model.cut().is_none());
    model.reports.resume(model.now);
    let again = model.cut().unwrap();
    assert_eq!(sections(&again), sections(&batch));
    let applied = model.directory.apply(&decode(&again.bytes).unwrap());
    let now = model.now;
    model
        .reports
        .settle(&again.incarnations, Some(&applied), now);
    model.quiesce();
    assert_eq!(model.listed(), model.expected());
}

#[test]
fn incarnation_dropped_by_the_directory_is_reopened_and_lists_everything() {
    let mut model = Model::new(1_000);
    for number in 0..10 {
        model.play(&Step::Change { shard: 0, number });
    }
    model.quiesce();
    assert_eq!(model.listed().len(), 10);
    model.directory.apply(&[Section::Close(node(A))]);
    assert!(model.listed().is_empty());
    model.play(&Step::Change {
        shard: 0,
        number: 11,
    });
    model.quiesce();
    assert_eq!(model.listed(), model.expected());
    let incarnation = DirectoryIncarnation {
        node: node(A),
        shard: 0,
        boot: model.incarnation(0),
    };
    assert_eq!(
        model
            .directory
            .incarnation(incarnation.boot)
            .map(|(incarnation, _)| incarnation),
        Some(incarnation)
    );
}

#[tokio::test]
async fn a_report_that_is_lost_in_the_log_ends_in_an_inventory_that_is_right() {
    let fixture = Fixture::start(options()).await;
    let chains: Vec<_> = (0..40).map(|seed| chain(seed, 30)).collect();
    fixture.put_chain(A, &chains[0]).await;
    fixture.until_consistent().await;
    fixture.log.batches_to_drop.store(3, Ordering::SeqCst);
    for chain in &chains[1..5] {
        fixture.put_chain(A, chain).await;
    }
    fixture
        .until("swallowed", || {
            fixture.log.batches_to_drop.load(Ordering::SeqCst) == 0
        })
        .await;
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let removed = router
        .remove(&domain, &chains[0], fixture.deadline(A))
        .await;
    assert_eq!(removed, Ok(30));
    // A lost report is detected with the next one of its shard, so give each shard more changes.
    for chain in &chains[5..] {
        fixture.put_chain(A, chain).await;
    }
    fixture.until_consistent().await;
}

#[tokio::test]
async fn reports_go_on_after_the_actor_died_and_the_shards_began_again() {
    let fixture = Fixture::start(options()).await;
    for round in 0..4 {
        fixture.put_chain(A, &chain(round, 30)).await;
        fixture.kill(B, "node/cluster/directory").await;
        fixture
            .kill_shard(usize::try_from(round).unwrap() % 3, 1)
            .await;
    }
    fixture.until_consistent().await;
}

#[tokio::test]
async fn shards_never_wait_for_a_stalled_log() {
    let fixture = Fixture::start(BlockOptions {
        report_waiting_max: 16,
        ..options()
    })
    .await;
    fixture.members[A].log_sink.held.send_replace(true);
    let chains: Vec<_> = (0..10)
        .map(|seed| chain_at(&fixture, A, seed * 1_000, 16))
        .collect();
    for chain in &chains {
        fixture.put_chain(A, chain).await;
    }
    assert!(fixture.members[A].parts.reports.waiting() <= 32);
    assert!(fixture.members[A].directory.stats().records == 0);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let removed = router
        .remove(&domain, &chains[0], fixture.deadline(A))
        .await;
    assert_eq!(removed, Ok(16));
    fixture.members[A].log_sink.held.send_replace(false);
    fixture
        .until("told", || fixture.members[A].parts.reports.waiting() == 0)
        .await;
    assert!(
        chains[0]
            .iter()
            .all(|address| fixture.holders(address).is_empty())
    );
}

#[tokio::test]
async fn reports_that_nobody_awaits_are_left_to_the_leader_to_batch() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 1_000, 1);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    assert!(fixture.log.unhurried.load(Ordering::SeqCst) > 0);
}
