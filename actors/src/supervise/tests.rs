//! Tests of supervisors with actors that die on command.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::mpsc;

use super::*;
use crate::{BootId, Clock, Entropy};

/// A timeout that is generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The way in which a test makes an actor exit.
enum ExitCommand {
    Panic,
    Fail,
    Stop,
}

impl ractor::Message for ExitCommand {}

/// A test actor that reports its start and exits on command.
struct Victim {
    name: &'static str,
    starts: mpsc::UnboundedSender<(&'static str, BootId, ActorRef<ExitCommand>)>,
    /// The number of the test actor's starts that fail before one succeeds.
    failing_starts: Arc<AtomicUsize>,
}

impl Actor for Victim {
    type Msg = ExitCommand;
    type State = ();
    type Arguments = BootId;

    async fn pre_start(
        &self,
        myself: ActorRef<ExitCommand>,
        boot_id: BootId,
    ) -> Result<(), ActorProcessingErr> {
        let left = self
            .failing_starts
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            });
        if left.is_ok() {
            return Err("stillborn".into());
        }
        let _ = self.starts.send((self.name, boot_id, myself));
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<ExitCommand>,
        command: ExitCommand,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match command {
            ExitCommand::Panic => panic!("told to panic"),
            ExitCommand::Fail => Err("told to fail".into()),
            ExitCommand::Stop => {
                myself.stop(None);
                Ok(())
            }
        }
    }
}

type StartEvents = mpsc::UnboundedReceiver<(&'static str, BootId, ActorRef<ExitCommand>)>;

struct ActorFactory {
    sender: mpsc::UnboundedSender<(&'static str, BootId, ActorRef<ExitCommand>)>,
    starts: StartEvents,
    failing_starts: Arc<AtomicUsize>,
}

impl ActorFactory {
    fn new() -> Self {
        let (sender, starts) = mpsc::unbounded_channel();
        Self {
            sender,
            starts,
            failing_starts: Arc::default(),
        }
    }

    fn victim(&self, name: &'static str) -> ChildSpec {
        let starts = self.sender.clone();
        let failing_starts = Arc::clone(&self.failing_starts);
        ChildSpec::actor(name, "Victim", move |boot_id| {
            let victim = Victim {
                name,
                starts: starts.clone(),
                failing_starts: Arc::clone(&failing_starts),
            };
            (victim, boot_id)
        })
    }

    async fn next_start(&mut self) -> (&'static str, BootId, ActorRef<ExitCommand>) {
        let next_start = tokio::time::timeout(TIMEOUT, self.starts.recv()).await;
        next_start.expect("nobody was born in time").unwrap()
    }
}

async fn root(
    children: Vec<ChildSpec>,
    limit: RestartLimit,
) -> (ActorRef<SupervisorMsg>, tokio::task::JoinHandle<()>, Tree) {
    let clock = Clock::machine();
    let tree = Tree::new(clock.clone());
    let context = SupervisorContext {
        tree: tree.clone(),
        clock,
        entropy: Entropy::seeded(1),
        limit,
    };
    let args = SupervisorArgs {
        path: "root".to_owned(),
        children,
        context,
    };
    let (root, task) = Supervisor::spawn(None, Supervisor, args).await.unwrap();
    (root, task, tree)
}

fn info(tree: &Tree, path: &str) -> ActorInfo {
    tree.list()
        .into_iter()
        .find(|actor| actor.path == path)
        .unwrap()
}

async fn until(tree: &Tree, holds: impl Fn() -> bool) {
    let mut changes = tree.changes();
    while !holds() {
        let changed = tokio::time::timeout(TIMEOUT, changes.changed()).await;
        changed.expect("the tree did not change in time").unwrap();
    }
}

#[tokio::test]
async fn child_is_restarted_alone_with_a_new_boot_id_after_any_exit() {
    let mut factory = ActorFactory::new();
    let children = vec![factory.victim("a"), factory.victim("b")];
    let (_root, _task, tree) = root(children, RestartLimit::default()).await;
    let (_, mut boot_id, mut actor) = factory.next_start().await;
    let (_, other_boot_id, _) = factory.next_start().await;

    for (round, command) in [ExitCommand::Panic, ExitCommand::Fail, ExitCommand::Stop]
        .into_iter()
        .enumerate()
    {
        actor.send_message(command).unwrap();
        let (name, next_boot_id, next) = factory.next_start().await;
        assert_eq!(name, "a");
        assert_ne!(boot_id, next_boot_id);
        (boot_id, actor) = (next_boot_id, next);
        // The supervisor writes the table right after the start that was just seen.
        let restarts = u64::try_from(round).unwrap() + 1;
        until(&tree, || info(&tree, "root/a").restarts == restarts).await;
    }
    actor.kill();
    factory.next_start().await;
    let other = info(&tree, "root/b");
    assert_eq!((other.restarts, other.boot_id), (0, other_boot_id));
    assert_eq!(other.last_failure, None);
}

#[tokio::test]
async fn a_child_whose_start_fails_is_tried_again() {
    let mut factory = ActorFactory::new();
    let (_root, _task, tree) = root(vec![factory.victim("a")], RestartLimit::default()).await;
    let (_, _, actor) = factory.next_start().await;
    factory.failing_starts.store(3, Ordering::SeqCst);
    actor.send_message(ExitCommand::Panic).unwrap();
    factory.next_start().await;
    until(&tree, || {
        info(&tree, "root/a").status == ActorState::Running
    })
    .await;
    assert_eq!(
        info(&tree, "root/a").last_failure.as_deref(),
        Some("Actor panicked during startup 'stillborn'")
    );
}

#[tokio::test]
async fn a_child_that_cannot_start_at_first_fails_its_supervisors_start() {
    let factory = ActorFactory::new();
    factory.failing_starts.store(1, Ordering::SeqCst);
    let clock = Clock::machine();
    let args = SupervisorArgs {
        path: "root".to_owned(),
        children: vec![factory.victim("a")],
        context: SupervisorContext {
            tree: Tree::new(clock.clone()),
            clock,
            entropy: Entropy::seeded(1),
            limit: RestartLimit::default(),
        },
    };
    let error = Supervisor::spawn(None, Supervisor, args).await.unwrap_err();
    assert!(error.to_string().contains("root/a"), "{error}");
}

#[tokio::test]
async fn a_branch_that_does_not_start_leaves_no_orphans() {
    let (mut first, second) = (ActorFactory::new(), ActorFactory::new());
    second.failing_starts.store(1, Ordering::SeqCst);
    let (root, task, _tree) = root(Vec::new(), RestartLimit::default()).await;
    let children = vec![first.victim("first"), second.victim("second")];
    let spec = ChildSpec::supervisor("branch", "Supervisor", children);
    let (reply, response) = tokio::sync::oneshot::channel();
    let attach = SupervisorMsg::Attach { spec, reply };
    root.send_message(attach).unwrap();
    response.await.unwrap().unwrap_err();
    let (_, _, orphan) = first.next_start().await;
    let exited = orphan.wait(Some(TIMEOUT)).await;
    assert!(
        exited.is_ok(),
        "the first child lives on without a supervisor"
    );
    root.stop(None);
    task.await.unwrap();
}

#[tokio::test]
async fn a_supervisor_that_gives_up_is_started_again_by_its_own_and_the_root_ends_with_a_reason() {
    let mut factory = ActorFactory::new();
    let limit = RestartLimit {
        restarts_max: 2,
        window_ms: 60_000,
        backoff_ms_max: 1,
    };
    let branch = ChildSpec::supervisor(
        "branch",
        "Branch",
        vec![factory.victim("a"), factory.victim("b")],
    );
    let (_root, task, tree) = root(vec![branch], limit).await;

    // Three incarnations of the branch, each with three incarnations of `a`, until the root gives up too.
    for incarnation in 0..3 {
        let (_, _, mut actor) = factory.next_start().await;
        let (name, _, bystander) = factory.next_start().await;
        assert_eq!(name, "b", "life {incarnation}");
        for _ in 0..2 {
            actor.send_message(ExitCommand::Panic).unwrap();
            let (name, _, next) = factory.next_start().await;
            assert_eq!(name, "a");
            actor = next;
        }
        actor.send_message(ExitCommand::Panic).unwrap();
        bystander.wait(Some(TIMEOUT)).await.unwrap();
    }
    tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap();
    let reason = tree.fatal().unwrap();
    assert!(
        reason.starts_with("root/branch died more than 2 times"),
        "{reason}"
    );
    assert!(reason.contains("told to panic"), "{reason}");
}

#[tokio::test]
async fn a_stop_ends_children_last_first_and_waits_for_them() {
    let mut factory = ActorFactory::new();
    let children = vec![factory.victim("a"), factory.victim("b")];
    let (root, task, tree) = root(children, RestartLimit::default()).await;
    let (_, _, a) = factory.next_start().await;
    let (_, _, b) = factory.next_start().await;
    root.stop(None);
    tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap();
    for child in [a, b] {
        assert_eq!(child.get_status(), ractor::ActorStatus::Stopped);
    }
    assert!(
        tree.list()
            .iter()
            .all(|actor| actor.status == ActorState::Stopped)
    );
    assert!(factory.starts.is_empty());
}

#[tokio::test]
async fn an_attached_child_is_kept_alive_like_the_others_and_names_are_taken_once() {
    let mut factory = ActorFactory::new();
    let (root, _task, _tree) = root(vec![], RestartLimit::default()).await;
    let attach = async |spec| {
        let (reply, response) = tokio::sync::oneshot::channel();
        root.send_message(SupervisorMsg::Attach { spec, reply })
            .unwrap();
        response.await.unwrap()
    };
    attach(factory.victim("a")).await.unwrap();
    let (_, _, actor) = factory.next_start().await;
    actor.send_message(ExitCommand::Panic).unwrap();
    factory.next_start().await;
    let error = attach(factory.victim("a")).await.unwrap_err();
    assert!(error.contains("already"), "{error}");
}
