//! Injects one fault into a live cluster, holds it, heals it, and returns evidence that it took effect.
//!
//! A fault without such evidence is an error, because the round would prove nothing.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ultrakv_tests::cluster::{SETTLES_WITHIN, TestCluster, View};
use ultrakv_tests::http::HttpClient;

use super::faults::{Fault, Shape};
use super::load::Traffic as _;
use super::relay::{Counts, Disorder};
use super::scenario::{Cut, FaultKind, FaultTarget};
use super::testbed::Testbed;
use crate::rng::Rng;

/// The timeout for the cluster to react to a fault.
const NOTICED_WITHIN: Duration = Duration::from_secs(90);
/// The request timeout that is used to check that a paused node does not respond.
const SILENT_FOR: Duration = Duration::from_millis(300);
/// Enough new blocks to exhaust the space that a Raft log can have left on a full disk: a reopened log first overwrites megabytes
/// that it allocated before.
const NEW_BLOCKS_MAX: u32 = 200_000;
/// The exit code of a failed `ultrakv start`.
const FAILED: i32 = 1;

/// A fault and its target.
#[derive(Debug, Clone)]
pub(crate) struct TargetedFault {
    /// The kind of fault to inject.
    pub blow: FaultKind,
    /// The targeted node, or the leader if the fault affects all nodes.
    pub victim: usize,
    /// The unaffected nodes, which must serve every request.
    pub calm: Vec<usize>,
    /// The leader before the fault.
    leader: usize,
    /// The cluster status before the fault.
    pub before: View,
}

/// Callbacks for the phases of a fault, used to measure its effect.
pub(crate) trait FaultObserver {
    /// Called just before the fault begins.
    fn begin(&mut self);
    /// Waits until the fault has lasted long enough.
    ///
    /// # Errors
    /// If the round cannot continue.
    fn hold(&mut self) -> Result<()>;
    /// Called just before the fault ends, or before the queries for its evidence, which must not be measured.
    fn end(&mut self);
}

impl TargetedFault {
    /// Chooses the target of a fault.
    ///
    /// # Errors
    /// If the cluster does not report its leader and slot owners.
    pub(crate) fn take(cluster: &TestCluster, kind: FaultKind, rng: &mut Rng) -> Result<Self> {
        let before = cluster.any_view()?;
        let leader = cluster.leader()?;
        let running = cluster.running();
        let owned = before.owned();
        let owns = |at: &usize| cluster.id(*at).is_ok_and(|id| owned.contains_key(id));
        let owners: Vec<usize> = running
            .iter()
            .copied()
            .filter(|at| *at != leader && owns(at))
            .collect();
        let target = match kind {
            FaultKind::Kill(target)
            | FaultKind::Pause(target)
            | FaultKind::FillDisk(target)
            | FaultKind::Wipe(target) => Some(target),
            FaultKind::Cut(Cut::Alone(target)) => Some(target),
            _ => None,
        };
        let victim = match target {
            Some(FaultTarget::Owner) => *rng.pick(&owners).context("only the leader owns slots")?,
            Some(FaultTarget::Leader) | None => leader,
        };
        let unaffected = running
            .into_iter()
            .filter(|at| target.is_none() || *at != victim);
        let mut targeted = Self {
            blow: kind,
            victim,
            calm: unaffected.collect(),
            leader,
            before,
        };
        if let FaultKind::Cut(cut) = kind {
            // A node that is cut off from the leader serves no entries until the partition heals.
            let far = match targeted.shape(cut, cluster)? {
                Shape::OneWay { from, to } => vec![from, to],
                Shape::Bridge { right, .. } => right,
                _ => Vec::new(),
            };
            targeted
                .calm
                .retain(|at| *at == leader || !far.contains(at));
        }
        Ok(targeted)
    }

    const fn kind(&self) -> FaultKind {
        self.blow
    }

    /// Whether the fault causes a failover, and so lasts until that is complete.
    #[must_use]
    pub(crate) fn is_failover(&self) -> bool {
        matches!(self.kind(), FaultKind::Kill(_) | FaultKind::Wipe(_))
    }

    /// Injects, holds and heals the fault, and returns the evidence. The cluster need not be healthy again yet.
    ///
    /// # Errors
    /// If the fault had no effect, or a tool fails.
    pub(crate) fn deal(
        &self,
        testbed: &mut Testbed,
        observer: &mut dyn FaultObserver,
    ) -> Result<String> {
        match self.kind() {
            FaultKind::Kill(_) => self.kill(testbed, observer),
            FaultKind::Wipe(_) => self.wipe(testbed, observer),
            FaultKind::Pause(_) => self.pause(testbed, observer),
            FaultKind::Cut(cut) => {
                let shape = self.shape(cut, &testbed.cluster)?;
                self.network(testbed, shape, observer)
            }
            FaultKind::Loss(ppm) => self.network(testbed, Shape::Loss { ppm }, observer),
            FaultKind::Rate(kibit) => self.network(testbed, Shape::Rate { kibit }, observer),
            FaultKind::Relays(disorder) => relays(testbed, disorder, observer),
            FaultKind::Netem(disorder) => self.network(testbed, Shape::Netem(disorder), observer),
            FaultKind::FillDisk(_) => self.fill_disk(testbed, observer),
            FaultKind::Churn => churn(testbed, observer),
        }
    }

    fn kill(&self, testbed: &mut Testbed, observer: &mut dyn FaultObserver) -> Result<String> {
        observer.begin();
        testbed.cluster.process_mut(self.victim)?.kill()?;
        observer.hold()?;
        observer.end();
        let evidence = self.wait_for_takeover(&testbed.cluster)?;
        testbed.cluster.restart(self.victim)?;
        Ok(evidence)
    }

    fn wipe(&self, testbed: &mut Testbed, observer: &mut dyn FaultObserver) -> Result<String> {
        observer.begin();
        testbed.cluster.process_mut(self.victim)?.kill()?;
        observer.hold()?;
        observer.end();
        let evidence = self.wait_for_takeover(&testbed.cluster)?;
        let cluster = &mut testbed.cluster;
        let former = cluster.wipe(self.victim)?;
        let other = *cluster.running().first().context("no node is running")?;
        cluster.wait("the dead member is forgotten", NOTICED_WITHIN, |cluster| {
            cluster.forget(other, &former)
        })?;
        cluster.restart(self.victim)?;
        let now = cluster.id(self.victim)?;
        if now == former {
            bail!("the wiped node came back with its old id");
        }
        Ok(format!("{evidence}; came back under a new id"))
    }

    fn pause(&self, testbed: &mut Testbed, observer: &mut dyn FaultObserver) -> Result<String> {
        observer.begin();
        testbed.cluster.process_mut(self.victim)?.pause()?;
        let client = HttpClient {
            within: SILENT_FOR,
            ..testbed.cluster.process(self.victim)?.admin()
        };
        let responded = client.call("GET", "/livez", &[], b"").is_ok();
        let held = observer.hold();
        let leader = testbed.cluster.leader();
        observer.end();
        testbed.cluster.process_mut(self.victim)?.resume()?;
        held?;
        if responded {
            bail!("the paused node answered");
        }
        let name = |at| {
            testbed
                .cluster
                .process(at)
                .map_or("nobody", |node| node.name())
        };
        Ok(match leader {
            Ok(leader) if leader != self.leader => {
                format!(
                    "paused; the leader changed from {} to {}",
                    name(self.leader),
                    name(leader)
                )
            }
            _ => format!("paused; {} stayed leader", name(self.leader)),
        })
    }

    fn network(
        &self,
        testbed: &Testbed,
        shape: Shape,
        observer: &mut dyn FaultObserver,
    ) -> Result<String> {
        observer.begin();
        let fault = Fault::inject(testbed.network()?, shape)?;
        observer.hold()?;
        let alone = matches!(self.kind(), FaultKind::Cut(Cut::Alone(_)));
        let noticed = if alone {
            self.wait_for_takeover(&testbed.cluster)?
        } else {
            String::new()
        };
        observer.end();
        let evidence = fault.heal()?;
        Ok(format!("{evidence} hit {noticed}").trim_end().to_owned())
    }

    /// Waits until the victim is not the leader and owns no slots. This fetches every slot twice, megabytes through a node that
    /// probes also use, so after a kill it runs only once measuring has ended.
    fn wait_for_takeover(&self, cluster: &TestCluster) -> Result<String> {
        let witness = *self
            .calm
            .first()
            .context("no unaffected node is left to query")?;
        let victim = cluster.id(self.victim)?;
        let leader = cluster.wait("another leader", NOTICED_WITHIN, |cluster| {
            let view = cluster.view(witness)?;
            match view.leader {
                Some(leader) if leader != victim => Ok(leader),
                leader => bail!("the leader is {leader:?}"),
            }
        })?;
        let had = self.before.owned().get(victim).copied().unwrap_or(0);
        if had == 0 {
            bail!("the victim owned no slot");
        }
        cluster.wait(
            "other nodes own the victim's slots",
            NOTICED_WITHIN,
            |cluster| match cluster.view(witness)?.owned().get(victim) {
                None => Ok(()),
                Some(left) => bail!("it still owns {left} of {had}"),
            },
        )?;
        let changed = if self.victim == self.leader {
            "the leader changed"
        } else {
            "the leader stayed"
        };
        if self.victim != self.leader && Some(leader.as_str()) != cluster.id(self.leader).ok() {
            return Ok(format!(
                "{had} slots taken over, and the leader changed although it was not the target"
            ));
        }
        Ok(format!("{had} slots taken over, {changed}"))
    }

    fn shape(&self, cut: Cut, cluster: &TestCluster) -> Result<Shape> {
        let others: Vec<usize> = cluster
            .running()
            .into_iter()
            .filter(|at| *at != self.victim)
            .collect();
        let other = *others
            .first()
            .context("there is no other node to partition from")?;
        Ok(match cut {
            Cut::Alone(_) => Shape::Split {
                left: vec![self.victim],
                right: others,
            },
            Cut::LeaderUnheard => Shape::OneWay {
                from: self.victim,
                to: other,
            },
            Cut::LeaderDeaf => Shape::OneWay {
                from: other,
                to: self.victim,
            },
            Cut::Bridge => {
                let (middle, rest) = others.split_last().context("a bridge needs three nodes")?;
                let (near, far) = rest.split_at(rest.len() / 2);
                let mut left = near.to_vec();
                left.push(self.victim);
                Shape::Bridge {
                    left,
                    middle: *middle,
                    right: far.to_vec(),
                }
            }
        })
    }

    /// Fills the victim's disk, checks that the node exits, and restarts it. A member that cannot write its log must exit: otherwise it
    /// would appear to be serving.
    fn fill_disk(&self, testbed: &mut Testbed, observer: &mut dyn FaultObserver) -> Result<String> {
        observer.begin();
        let ballast = testbed.disk(self.victim)?.fill()?;
        let held = observer.hold();
        let witness = *self
            .calm
            .first()
            .context("no unaffected node is left to query")?;
        let traffic = testbed.traffic(witness, 0, SILENT_FOR)?;
        let process = testbed.cluster.process_mut(self.victim)?;
        // Only new blocks make the log grow, and the load creates none after its start.
        let pid = process.pid().unwrap_or(0);
        let ended = (0..NEW_BLOCKS_MAX).find_map(|number| {
            traffic.block_put(&format!("news-{pid}-{number}"), b"news");
            process.ended().transpose()
        });
        let ended = ended.unwrap_or_else(|| process.wait_gone());
        let why = full_disk_line(&process.log());
        observer.end();
        testbed.disk(self.victim)?.heal()?;
        held?;
        let ended = ended?;
        let why = why.context("the node's log does not mention a full disk")?;
        if ended.code() != Some(FAILED) {
            bail!("the node on the full disk ended with {ended}; {why}");
        }
        testbed.cluster.restart(self.victim)?;
        Ok(format!("{ballast} bytes of ballast; {ended}; {why}"))
    }
}

/// Returns the last log line that mentions a full disk.
fn full_disk_line(log: &str) -> Option<String> {
    const PATTERNS: [&str; 3] = ["No space left", "StorageFull", "os error 28"];
    let mut lines = log.lines().rev();
    let line = lines.find(|line| PATTERNS.iter().any(|pattern| line.contains(pattern)))?;
    Some(format!(
        "it logged: {}",
        line.chars().take(120).collect::<String>()
    ))
}

fn relays(
    testbed: &Testbed,
    disorder: Disorder,
    observer: &mut dyn FaultObserver,
) -> Result<String> {
    let before = testbed.counts();
    observer.begin();
    testbed.disorder(disorder)?;
    let held = observer.hold();
    observer.end();
    testbed.disorder(Disorder::default())?;
    held?;
    let [datagrams, streams] = testbed.counts();
    relay_evidence(
        disorder,
        datagrams.since(before[0]),
        streams.since(before[1]),
    )
}

/// Checks that every requested kind of disorder occurred, and returns the counts as evidence.
fn relay_evidence(disorder: Disorder, datagrams: Counts, streams: Counts) -> Result<String> {
    let requested = [
        (
            "delayed",
            disorder.delay_us + disorder.jitter_us > 0,
            datagrams.delayed,
        ),
        ("reordered", disorder.jitter_us > 0, datagrams.reordered),
        (
            "duplicated",
            disorder.duplicate_ppm > 0,
            datagrams.duplicated,
        ),
        ("corrupted", disorder.corrupt_ppm > 0, datagrams.corrupted),
        ("lost", disorder.loss_ppm > 0, datagrams.lost),
    ];
    if let Some((what, ..)) = requested
        .iter()
        .find(|(_, requested, count)| *requested && *count == 0)
    {
        bail!("no datagram was {what}: {datagrams:?}");
    }
    let evidence = requested.iter().filter(|(_, requested, _)| *requested);
    let evidence: Vec<String> = evidence
        .map(|(what, _, count)| format!("{count} {what}"))
        .collect();
    Ok(format!(
        "datagrams: {}; streams: {} delayed, {} corrupted",
        evidence.join(", "),
        streams.delayed,
        streams.corrupted
    ))
}

/// A node joins, receives its share of the slots, is drained and leaves, all under load.
fn churn(testbed: &mut Testbed, observer: &mut dyn FaultObserver) -> Result<String> {
    let before = testbed.cluster.any_view()?;
    observer.begin();
    let at = testbed.cluster.add()?;
    let with = testbed.cluster.wait_whole(SETTLES_WITHIN)?;
    let owned = testbed
        .cluster
        .wait("the new node owns slots", SETTLES_WITHIN, |cluster| {
            let view = cluster.view(at)?;
            let owned = view.owned().get(cluster.id(at)?).copied();
            owned.context("it owns none")
        })?;
    observer.hold()?;
    // Its blocks follow its slots, and no drain begins before the job that brings them is over.
    for job in testbed
        .cluster
        .jobs(at)?
        .iter()
        .filter(|job| !job.is_over())
    {
        testbed.cluster.wait_job(at, &job.id)?;
    }
    let drained = testbed.cluster.drain(at, true);
    if drained.is_ok() {
        testbed.cluster.process_mut(at)?.terminate()?;
    }
    observer.end();
    drained?;
    testbed.cluster.retire(at)?;
    Ok(format!(
        "{owned} slots moved to the new node and back ({} changed owner)",
        with.moved_since(&before)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relays_that_did_not_do_everything_are_no_evidence() {
        let disorder = Disorder {
            delay_us: 5,
            jitter_us: 5,
            corrupt_ppm: 5,
            ..Disorder::default()
        };
        let did = Counts {
            delayed: 9,
            reordered: 2,
            corrupted: 1,
            passed: 50,
            ..Counts::default()
        };
        let evidence = relay_evidence(disorder, did, Counts::default()).unwrap();
        assert!(
            evidence.contains("9 delayed, 2 reordered, 1 corrupted;"),
            "{evidence}"
        );
        let lazy = Counts {
            reordered: 0,
            ..did
        };
        let error = relay_evidence(disorder, lazy, did).unwrap_err().to_string();
        assert!(error.contains("reordered"), "{error}");
        assert!(
            relay_evidence(
                Disorder {
                    loss_ppm: 1,
                    ..disorder
                },
                did,
                did
            )
            .is_err()
        );
    }

    #[test]
    fn full_disk_is_found_in_a_log_by_the_os_error() {
        let log = "a\nERROR the log cannot be written: No space left on device (os error 28)\nb";
        assert!(full_disk_line(log).unwrap().contains("cannot be written"));
        assert_eq!(full_disk_line("INFO all is well"), None);
    }
}
