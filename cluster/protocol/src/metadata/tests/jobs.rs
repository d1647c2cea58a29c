//! Tests of job records: compare-and-set updates, cancellation, and removal when there are too many.

use super::*;

fn create(id: u128, kind: JobKind) -> Command {
    Command::JobCreate(JobCreate {
        id: JobId(id),
        kind,
        throttle_bytes_s: None,
        at_unix_ms: 5,
    })
}

fn drain(node: u128) -> JobKind {
    JobKind::Drain {
        node: NodeId::from_u128(node),
        then_leave: true,
    }
}

impl Rig {
    fn job(&self, id: u128) -> Job {
        self.state.view().jobs().get(JobId(id)).unwrap().clone()
    }

    fn update(&self, id: u128, state: JobState) -> JobUpdate {
        JobUpdate {
            id: JobId(id),
            changed_index: self.job(id).changed_index,
            state,
            reason: "waits for node 2".to_owned(),
            done: 3,
            total: 9,
        }
    }

    fn advance(&mut self, id: u128, state: JobState) {
        let update = self.update(id, state);
        self.assert_applied(&Command::JobUpdate(update));
    }

    fn assert_stale(&mut self, command: &Command, id: u128) {
        match self.apply(command) {
            Outcome::Stale(Present::Job(job)) => assert_eq!(job.id, JobId(id)),
            other => panic!("{command:?}: {other:?}"),
        }
    }
}

#[test]
fn node_has_one_job_whose_updates_are_compare_and_set() {
    let mut rig = Rig::of(2);
    assert_eq!(rig.refused(&create(1, drain(9))), "unknown_member");
    rig.assert_applied(&create(1, drain(2)));
    assert_eq!(
        rig.apply(&create(1, drain(2))),
        Outcome::Applied(Done::Already)
    );
    rig.assert_stale(&create(1, JobKind::Rebalance), 1);
    let node = NodeId::from_u128(2);
    rig.assert_stale(&create(2, JobKind::Join { node }), 1);
    rig.assert_applied(&create(3, JobKind::Rebalance));
    rig.assert_stale(&create(4, JobKind::Rebalance), 3);

    let late = Command::JobUpdate(rig.update(1, JobState::Done));
    rig.advance(1, JobState::Running);
    rig.assert_stale(&late, 1);
    let job = rig.job(1);
    assert_eq!(
        (job.done, job.total, &*job.reason, job.changed_index),
        (3, 9, "waits for node 2", rig.index - 1)
    );
    for wrong in [
        JobUpdate {
            reason: "x".repeat(256),
            ..rig.update(1, JobState::Running)
        },
        JobUpdate {
            done: 10,
            ..rig.update(1, JobState::Running)
        },
        rig.update(1, JobState::Cancelling),
        rig.update(1, JobState::Cancelled),
    ] {
        let wrong = Command::JobUpdate(wrong);
        assert_eq!(rig.refused(&wrong), "metadata_field", "{wrong:?}");
    }
    rig.advance(1, JobState::Done);
    // A finished job no longer changes, and another may begin.
    let again = Command::JobUpdate(rig.update(1, JobState::Running));
    rig.assert_stale(&again, 1);
    rig.assert_stale(&Command::JobCancel { id: JobId(1) }, 1);
    rig.assert_applied(&create(5, drain(2)));
    let unknown = Command::JobCancel { id: JobId(99) };
    assert_eq!(rig.refused(&unknown), "unknown_job");
    let again = rebuilt(&chunks(&rig.state)).unwrap();
    assert_eq!(again.view().jobs(), rig.state.view().jobs());
}

#[test]
fn cancelled_job_is_stopped_by_its_driver() {
    let mut rig = Rig::of(2);
    rig.assert_applied(&create(1, drain(2)));
    let driven = Command::JobUpdate(rig.update(1, JobState::Done));
    let cancel = Command::JobCancel { id: JobId(1) };
    rig.assert_applied(&cancel);
    assert_eq!(rig.apply(&cancel), Outcome::Applied(Done::Already));
    // A concurrent update is stale and returns the cancelled job.
    rig.assert_stale(&driven, 1);
    let back = Command::JobUpdate(rig.update(1, JobState::Running));
    assert_eq!(rig.refused(&back), "metadata_field");
    rig.advance(1, JobState::Cancelling);
    rig.advance(1, JobState::Cancelled);
    assert!(rig.state.view().jobs().running().next().is_none());
}

#[test]
fn timestamps_follow_log_order_regardless_of_clocks() {
    // The incarnations started at time 1 000, and the jobs are requested at time 5.
    let mut rig = Rig::of(2);
    rig.assert_applied(&create(1, drain(2)));
    assert_eq!(rig.job(1).created_unix_ms, 1_000);
    rig.advance(1, JobState::Done);
    rig.assert_applied(&create(2, drain(2)));
    assert_eq!(rig.job(2).created_unix_ms, 1_001);
    rig.assert_applied(&start(2, 2, 1));
    let view = rig.state.view();
    let member = view.members().get(NodeId::from_u128(2)).unwrap();
    assert_eq!(member.started_unix_ms, 1_002);
    assert_eq!(
        rig.job(2).created_unix_ms,
        1_002,
        "its drain is this life's"
    );
    assert_eq!(rig.job(1).created_unix_ms, 1_000, "what is over is not");
}

#[test]
fn latest_rebalance_stays_latest_when_a_drained_member_restarts() {
    let mut rig = Rig::of(2);
    rig.assert_applied(&create(1, drain(2)));
    rig.assert_applied(&create(2, JobKind::Rebalance));
    rig.assert_applied(&start(2, 2, 1));
    let view = rig.state.view();
    let member = view.members().get(NodeId::from_u128(2)).unwrap();
    assert_eq!(rig.job(1).created_unix_ms, member.started_unix_ms);
    assert!(rig.job(2).created_unix_ms > member.started_unix_ms);
    rig.assert_applied(&create(3, drain(1)));
    assert!(rig.job(3).created_unix_ms > rig.job(2).created_unix_ms);
}

#[test]
fn lowest_throttle_of_running_jobs_applies() {
    let mut rig = Rig::of(2);
    rig.assert_applied(&create(1, drain(2)));
    rig.assert_applied(&create(2, JobKind::Rebalance));
    let limit = |id, bytes_s| Command::JobThrottle {
        id: JobId(id),
        bytes_s,
    };
    let present = |rig: &Rig| rig.state.view().jobs().throttle_bytes_s();
    assert_eq!(present(&rig), None);
    rig.assert_applied(&limit(1, Some(5)));
    rig.assert_applied(&limit(2, Some(9)));
    assert_eq!(
        rig.apply(&limit(2, Some(9))),
        Outcome::Applied(Done::Already)
    );
    assert_eq!(rig.refused(&limit(1, Some(0))), "metadata_field");
    assert_eq!(present(&rig), Some(5));
    rig.advance(1, JobState::Failed);
    assert_eq!(present(&rig), Some(9));
    rig.assert_stale(&limit(1, None), 1);
    rig.assert_applied(&limit(2, None));
    assert_eq!(present(&rig), None);
}

#[test]
fn oldest_finished_job_is_evicted_but_no_running_one() {
    let mut rig = Rig::of(2);
    let max = u128::try_from(JOBS_MAX).unwrap();
    rig.assert_applied(&create(0, drain(1)));
    for id in 1..max {
        rig.assert_applied(&create(id, drain(2)));
        rig.advance(id, JobState::Done);
    }
    rig.assert_applied(&create(max, drain(2)));
    let view = rig.state.view();
    let ids = |view: &View| view.jobs().iter().map(|job| job.id.0).collect::<Vec<_>>();
    assert!(ids(&view)[..3] == [0, 2, 3] && ids(&view).len() == JOBS_MAX);
}

#[test]
fn the_drain_that_keeps_a_member_without_slots_is_remembered() {
    let mut rig = Rig::of(2);
    let emptying = JobKind::Drain {
        node: NodeId::from_u128(1),
        then_leave: false,
    };
    rig.assert_applied(&create(0, emptying));
    rig.advance(0, JobState::Done);
    let max = u128::try_from(JOBS_MAX).unwrap();
    for id in 1..=max {
        rig.assert_applied(&create(id, drain(2)));
        rig.advance(id, JobState::Done);
    }
    let is_known = |rig: &Rig| rig.state.view().jobs().get(JobId(0)).is_some();
    assert!(is_known(&rig));
    // After a rebalance, the drain can be evicted like any other job.
    rig.assert_applied(&create(max + 1, JobKind::Rebalance));
    rig.assert_applied(&create(max + 2, drain(2)));
    assert!(!is_known(&rig));
}
