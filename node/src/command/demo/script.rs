//! The cluster scenario: three nodes reuse a prefix that one computed, one node is killed, and another is added.
//!
//! Every response that reuses the prefix is compared with the same request with the cache off, and every entry with what was
//! written.

use std::time::Duration;

use serde_json::Value;
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_u64;
use ultrakv_cluster::{LayoutReport, NodeId};

use super::client::{Caching, DemoClient};
use super::cluster::DemoCluster;
use super::entries::{Entries, EntryCheckError};
use super::outcome::{FIRST_PROMPT, Outcome};
use super::stream::Stream;
use crate::exit::{Failure, Status};

/// The length of the shared prefix in characters: as many tokens for the built-in model, about 200 for others.
const PREFIX_CHARACTERS: usize = 1_000;
/// The questions that are appended to the shared prefix.
const QUESTIONS: [&str; 4] = [
    "What is kept, and for how long?",
    "Who may read what was kept?",
    "What does the second request save?",
    "What is lost when a node stops?",
];
/// The text that the prefix repeats.
const SENTENCE: &str = "The keys and values that one request computed are kept, so that the next \
                        request with the same beginning does not compute them again. ";
/// Entries that are written: enough that every node owns some.
const ENTRIES: usize = 24;
/// The node that computes the prefix and is killed: it created the cluster, and is likely to be its leader.
const VICTIM: usize = 0;

/// No further prompt is sent after this time, so that the demo ends in time on a slow or busy machine.
const PROMPTS_TIME_LIMIT: Duration = Duration::from_secs(20);
/// The number of prompts that are sent however long they take.
const QUESTIONS_MIN: usize = 2;

/// A prompt, and the model's response with the cache off.
pub(super) struct Question {
    /// The whole prompt.
    pub(super) text: String,
    /// The model's response.
    pub(super) answer: String,
}

/// Reports progress to the terminal.
pub(super) trait Progress {
    /// Reports the start of a step.
    fn step(&self, what: &str);
    /// Reports a completed request.
    fn request_done(&self);
}

/// The slot layouts before and after the membership changes.
pub(super) struct Layouts {
    /// The slot layout with the first three nodes.
    pub(super) before: LayoutReport,
    /// The slot layout after one node was killed and a fourth added.
    pub(super) after: LayoutReport,
}

/// Runs the demo's cluster scenario.
pub(super) async fn run(
    cluster: &mut DemoCluster,
    clock: &Clock,
    progress: &impl Progress,
) -> Result<(Outcome, Layouts), Failure> {
    progress.step("starting node-1, which creates a cluster with new certificates");
    cluster.start(1).await?;
    progress.step("starting node-2 and node-3, which join it");
    cluster.start(2).await?;
    let before = cluster.settled().await?;
    let clients = cluster.clients()?;
    let mut outcome = Outcome::default();
    let questions = reuse(&clients, clock, progress, &mut outcome).await?;
    run_chat(&clients, progress, &mut outcome).await?;
    let mut entries = Entries::new(ENTRIES);
    share_entries(&mut entries, &clients, progress, &mut outcome).await;

    let victim = node_at(cluster, VICTIM)?;
    outcome.kill.node = name_of(&clients, VICTIM);
    outcome.kill.slots_owned = owned(&before, victim);
    outcome.kill.entries_owned =
        entries_of(&client_at(&clients, 1)?.cluster().await?, victim, &entries);
    progress.step("sending continuous prompts and writes through node-2 and node-3");
    Stream::new(&clients, VICTIM + 1, &questions)
        .run(cluster, VICTIM, &mut entries, progress, &mut outcome)
        .await?;

    progress.step("adding node-4, which takes over its share of the slots");
    cluster.start(1).await?;
    let after = cluster.settled().await?;
    let clients = cluster.clients()?;
    progress.step("sending prompts to node-4, and reading every entry at every node");
    prompt_new_node(&clients, &questions, progress, &mut outcome).await?;
    for client in clients.iter().skip(VICTIM + 1) {
        read_all(&entries, client, &mut outcome).await;
    }
    Ok((outcome, Layouts { before, after }))
}

/// Computes the prefix once at the first node, and sends prompts that reuse it to the others.
async fn reuse(
    clients: &[DemoClient],
    clock: &Clock,
    progress: &impl Progress,
    outcome: &mut Outcome,
) -> Result<Vec<Question>, Failure> {
    let prefix = prefix();
    let stopwatch = clock.stopwatch();
    progress.step("computing a prefix of 1000 characters at node-1");
    let founder = client_at(clients, VICTIM)?;
    let text = format!("{prefix}Begin.");
    let first = founder.process(&text, Caching::On).await?;
    outcome.count(VICTIM, &first, Caching::On);
    progress.request_done();

    progress.step("reusing the prefix at node-2 and node-3, and comparing with the cache off");
    let others = clients.iter().enumerate().skip(1);
    let mut sent = Vec::new();
    for (number, (question, (at, client))) in
        QUESTIONS.iter().zip(others.clone().cycle()).enumerate()
    {
        if number >= QUESTIONS_MIN && stopwatch.elapsed() > PROMPTS_TIME_LIMIT {
            progress.step("this machine is slow or busy: sending fewer prompts");
            break;
        }
        let text = format!("{prefix}{question}");
        let salt = format!("demo-{number}");
        let off = Caching::Off { salt: &salt };
        let cold = client.process(&text, off).await?;
        progress.request_done();
        let reused = client.process(&text, Caching::On).await?;
        progress.request_done();
        outcome.count(at, &cold, off);
        outcome.count(at, &reused, Caching::On);
        outcome.compare(question, &cold.text, &reused.text);
        outcome.cold.push(cold.first_token);
        outcome.warm.push(reused.first_token);
        let answer = cold.text;
        sent.push(Question { text, answer });
    }

    progress.step("repeating each prompt at the other node");
    for (question, (at, client)) in sent.iter().zip(others.cycle().skip(1)) {
        let again = client.process(&question.text, Caching::On).await?;
        progress.request_done();
        outcome.count(at, &again, Caching::On);
        outcome.compare("the same request", &question.answer, &again.text);
        outcome.stored.push(again.first_token);
    }
    Ok(sent)
}

/// Sends two questions with one long system message to two nodes, and the second again with the cache off.
async fn run_chat(
    clients: &[DemoClient],
    progress: &impl Progress,
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    progress.step("holding a conversation over the OpenAI-compatible route");
    let at = 2;
    let system = prefix();
    let one = client_at(clients, 1)?;
    let other = client_at(clients, at)?;
    let models = one.get("/v1/models").await?;
    let model = models
        .pointer("/data/0/id")
        .and_then(Value::as_str)
        .ok_or_else(|| Failure::new(Status::Failed, "the node lists no model"))?;
    let (response, reused) = one.chat(model, &system, FIRST_PROMPT, Caching::On).await?;
    progress.request_done();
    outcome.response = response;
    outcome.count_for_node(1, reused > 0);
    let off = Caching::Off { salt: "demo-chat" };
    let send = |caching| other.chat(model, &system, "What do you keep?", caching);
    let cold = send(off).await?;
    progress.request_done();
    let warm = send(Caching::On).await?;
    progress.request_done();
    outcome.count_for_node(at, warm.1 > 0);
    outcome.requests += 3;
    outcome.prefix_hits += u64::from(warm.1 > 0);
    outcome.tokens_reused += warm.1;
    outcome.compare("a conversation", &cold.0, &warm.0);
    Ok(())
}

/// Writes each entry at one node and reads it at the next.
async fn share_entries(
    entries: &mut Entries,
    clients: &[DemoClient],
    progress: &impl Progress,
    outcome: &mut Outcome,
) {
    progress.step("writing entries at each node and reading them at the next");
    let writers = clients.iter().cycle();
    let readers = clients.iter().cycle().skip(1);
    for (number, (writer, reader)) in (0..entries.len()).zip(writers.zip(readers)) {
        let wrote = entries.write(number, writer).await.map(drop);
        record_result(wrote, outcome);
        record_result(entries.read(number, reader).await, outcome);
    }
}

/// Reads every entry at one node.
async fn read_all(entries: &Entries, client: &DemoClient, outcome: &mut Outcome) {
    for number in 0..entries.len() {
        record_result(entries.read(number, client).await, outcome);
    }
}

fn record_result(result: Result<(), EntryCheckError>, outcome: &mut Outcome) {
    match result {
        Ok(()) => outcome.entries_correct += 1,
        Err(EntryCheckError::Wrong(message)) => outcome.wrong.add(message),
        Err(EntryCheckError::Failed(message)) => outcome.failed.add(message),
    }
}

/// Sends every prompt to the newest node.
async fn prompt_new_node(
    clients: &[DemoClient],
    questions: &[Question],
    progress: &impl Progress,
    outcome: &mut Outcome,
) -> Result<(), Failure> {
    let at = clients.len().saturating_sub(1);
    let client = client_at(clients, at)?;
    for Question { text, answer } in questions {
        let response = client.process(text, Caching::NoResponseCache).await?;
        progress.request_done();
        outcome.count(at, &response, Caching::NoResponseCache);
        outcome.compare("a prompt to the new node", answer, &response.text);
    }
    Ok(())
}

fn prefix() -> String {
    SENTENCE.chars().cycle().take(PREFIX_CHARACTERS).collect()
}

fn client_at(clients: &[DemoClient], at: usize) -> Result<&DemoClient, Failure> {
    clients
        .get(at)
        .ok_or_else(|| Failure::new(Status::Failed, format!("there is no node {at}")))
}

fn name_of(clients: &[DemoClient], at: usize) -> String {
    clients
        .get(at)
        .map(|client| client.name.clone())
        .unwrap_or_default()
}

fn node_at(cluster: &DemoCluster, at: usize) -> Result<NodeId, Failure> {
    let node = cluster.nodes().get(at);
    node.ok_or_else(|| Failure::new(Status::Failed, format!("there is no node {at}")))?
        .id()
}

/// Returns the number of slots that a node owns.
pub(super) fn owned(layout: &LayoutReport, node: NodeId) -> u32 {
    let nodes = layout.nodes.iter();
    nodes
        .filter(|line| line.node_id == node)
        .map(|line| line.owned)
        .sum()
}

/// Returns how many of the entries a node owns, according to the cluster status.
fn entries_of(status: &Value, node: NodeId, entries: &Entries) -> u64 {
    let ranges = status.pointer("/slots/ranges").and_then(Value::as_array);
    let node = node.to_string();
    let is_owned = |name: &&str| {
        let slot = u64::from(ultrakv_cache::entry_slot(name.as_bytes()));
        ranges.into_iter().flatten().any(|range| {
            let bound = |name: &str| range.get(name).and_then(Value::as_u64);
            let holds = bound("first").is_some_and(|first| first <= slot)
                && bound("last").is_some_and(|last| slot <= last);
            holds && range.get("owner").and_then(Value::as_str) == Some(node.as_str())
        })
    };
    to_u64(entries.names().filter(is_owned).count())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_are_counted_at_the_owner_of_their_slot() {
        let entries = Entries::new(ENTRIES);
        let (one, two) = (NodeId::from_u128(1), NodeId::from_u128(2));
        let half = ultrakv_cache::SLOT_COUNT / 2;
        let status = json!({"slots": {"ranges": [
            {"first": 0, "last": half - 1, "owner": one.to_string()},
            {"first": half, "last": ultrakv_cache::SLOT_COUNT - 1, "owner": two.to_string()},
        ]}});
        let of = |node| entries_of(&status, node, &entries);
        assert!(of(one) > 0 && of(two) > 0, "{} {}", of(one), of(two));
        assert_eq!(of(one) + of(two), u64::try_from(ENTRIES).unwrap());
        assert_eq!(of(NodeId::from_u128(3)), 0);
    }
}
