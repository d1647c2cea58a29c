//! One node's view of the cluster, parsed from the JSON of `/v1/cluster/status`, `/v1/cluster/layout` and `/v1/cluster/jobs`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
pub use ultrakv_cache::SLOT_COUNT;

/// The response of `/v1/cluster/status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The node that responded.
    pub node: String,
    /// The metadata revision, which increases with every change.
    pub revision: u64,
    /// The current leader, if this node knows one.
    pub leader: Option<String>,
    /// The leader's term, if reported.
    pub term: Option<u64>,
    /// Every member that did not leave.
    pub members: Vec<Member>,
    /// Every slot once, in order.
    pub ranges: Vec<Range>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub id: String,
    /// The boot id of the member's current incarnation.
    pub boot: String,
    /// The member's configured name.
    pub name: String,
    /// The member's state: `joining`, `up`, `draining`, `down` or `left`.
    pub state: String,
}

/// Consecutive slots with the same ownership record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Range {
    /// The first slot of the range.
    pub first: u16,
    /// The last slot of the range, inclusive.
    pub last: u16,
    /// The node that orders writes to the range's entries; `None` while all copies are lost.
    pub owner: Option<String>,
    /// The nodes that hold every acknowledged write.
    pub in_sync: Vec<String>,
    /// The epoch of the slots' ownership record.
    pub epoch: u64,
}

/// One node's line of `/v1/cluster/layout`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayoutLine {
    /// The node's id.
    pub id: String,
    /// The number of slots that the node's capacity entitles it to own.
    pub quota: u64,
    /// The number of slots that the node owns.
    pub owned: u64,
    /// The number of slots that the node owns in the target plan.
    pub target_owned: u64,
}

/// The response of `/v1/cluster/layout`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The number of the current plan for assigning slots to nodes.
    pub plan: u64,
    /// The slots that do not match the plan yet.
    pub unsettled: u64,
    /// A line for each node.
    pub nodes: Vec<LayoutLine>,
}

/// A job that moves slots between nodes, and its progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    /// The job's id.
    pub id: String,
    /// The job's kind: `join`, `drain` or `rebalance`.
    pub kind: String,
    /// The job's state: `running`, `cancelling`, `done`, `cancelled` or `failed`.
    pub state: String,
    /// The reason for the job's state.
    pub reason: String,
    /// The number of the job's slots that already match the plan.
    pub done: u64,
}

impl View {
    /// Parses the status response.
    ///
    /// # Errors
    /// If a field is missing, or not every slot is listed exactly once.
    pub fn read(status: &Value) -> Result<Self> {
        let view = Self {
            node: text(status, "node_id")?,
            revision: number(status, "revision")?,
            leader: status
                .get("leader")
                .and_then(Value::as_str)
                .map(str::to_owned),
            term: status.get("term").and_then(Value::as_u64),
            members: list(status, "members")?
                .iter()
                .map(Member::read)
                .collect::<Result<_>>()?,
            ranges: list(status.get("slots").context("no slots")?, "ranges")?
                .iter()
                .map(Range::read)
                .collect::<Result<_>>()?,
        };
        let mut next = 0;
        for range in &view.ranges {
            if range.first != next || range.last < range.first {
                bail!("the slots from {next} on are told as {range:?}");
            }
            next = range.last.saturating_add(1);
        }
        if next != SLOT_COUNT {
            bail!("the slots from {next} on are not told");
        }
        Ok(view)
    }

    /// The ownership record of a slot.
    #[must_use]
    pub fn record(&self, slot: u16) -> Option<&Range> {
        let at = self.ranges.partition_point(|range| range.last < slot);
        self.ranges.get(at).filter(|range| range.first <= slot)
    }

    /// Returns the owner of the slot of an entry's name.
    #[must_use]
    pub fn owner_of(&self, name: &str) -> Option<&str> {
        self.record(ultrakv_cache::entry_slot(name.as_bytes()))?
            .owner
            .as_deref()
    }

    /// How many slots each node owns.
    #[must_use]
    pub fn owned(&self) -> BTreeMap<&str, u64> {
        let mut owned = BTreeMap::new();
        for range in &self.ranges {
            if let Some(owner) = &range.owner {
                *owned.entry(owner.as_str()).or_default() += range.slots();
            }
        }
        owned
    }

    /// How many slots have another owner than in `former`.
    #[must_use]
    pub fn moved_since(&self, former: &Self) -> u64 {
        let owner = |view: &Self, slot| view.record(slot).and_then(|range| range.owner.clone());
        let slots = (0..SLOT_COUNT).filter(|slot| owner(self, *slot) != owner(former, *slot));
        slots.map(|_| 1).sum()
    }

    /// A member by its id.
    #[must_use]
    pub fn member(&self, id: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the first deviation from a healthy cluster, which has exactly these members, all up, a leader among them, and
    /// `copies` in-sync copies of every slot.
    #[must_use]
    pub fn blemish(&self, ids: &BTreeSet<String>, copies: usize) -> Option<String> {
        let present = self.members.iter().filter(|member| member.state != "left");
        let up: BTreeSet<String> = present
            .clone()
            .filter(|member| member.state == "up")
            .map(|member| member.id.clone())
            .collect();
        if present.count() != ids.len() || up != *ids {
            let states: Vec<String> = self
                .members
                .iter()
                .map(|member| format!("{} {}", member.name, member.state))
                .collect();
            return Some(format!("members: {}", states.join(", ")));
        }
        if !self
            .leader
            .as_ref()
            .is_some_and(|leader| ids.contains(leader))
        {
            return Some(format!("leader: {:?}", self.leader));
        }
        let copies = copies.min(ids.len());
        let unhealthy = |range: &&Range| {
            !range
                .owner
                .as_ref()
                .is_some_and(|owner| ids.contains(owner))
                || range.in_sync.len() != copies
        };
        let unhealthy: Vec<&Range> = self.ranges.iter().filter(unhealthy).collect();
        let slots: u64 = unhealthy.iter().map(|range| range.slots()).sum();
        unhealthy
            .first()
            .map(|range| format!("{slots} slots, the first of them: {range:?}"))
    }
}

impl Member {
    fn read(value: &Value) -> Result<Self> {
        Ok(Self {
            id: text(value, "node_id")?,
            boot: text(value, "boot_id")?,
            name: text(value, "name")?,
            state: text(value, "state")?,
        })
    }
}

impl Range {
    fn read(value: &Value) -> Result<Self> {
        let slot = |name| Ok::<_, anyhow::Error>(u16::try_from(number(value, name)?)?);
        let in_sync = list(value, "in_sync")?.iter();
        Ok(Self {
            first: slot("first")?,
            last: slot("last")?,
            owner: value
                .get("owner")
                .and_then(Value::as_str)
                .map(str::to_owned),
            in_sync: in_sync
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            epoch: number(value, "epoch")?,
        })
    }

    /// The number of slots in the range.
    #[must_use]
    pub fn slots(&self) -> u64 {
        u64::from(self.last.saturating_sub(self.first)) + 1
    }
}

impl Layout {
    /// Parses the layout response.
    ///
    /// # Errors
    /// If a field is missing.
    pub fn read(value: &Value) -> Result<Self> {
        let line = |node: &Value| {
            Ok(LayoutLine {
                id: text(node, "node_id")?,
                quota: number(node, "quota")?,
                owned: number(node, "owned")?,
                target_owned: number(node, "target_owned")?,
            })
        };
        Ok(Self {
            plan: number(value, "plan")?,
            unsettled: number(value, "unsettled")?,
            nodes: list(value, "nodes")?
                .iter()
                .map(line)
                .collect::<Result<_>>()?,
        })
    }

    /// The layout's line for the node with this id.
    #[must_use]
    pub fn node(&self, id: &str) -> Option<&LayoutLine> {
        self.nodes.iter().find(|line| line.id == id)
    }
}

impl Job {
    /// Reads one job.
    ///
    /// # Errors
    /// When something is missing.
    pub fn read(value: &Value) -> Result<Self> {
        Ok(Self {
            id: text(value, "id")?,
            kind: text(value, "kind")?,
            state: text(value, "state")?,
            reason: text(value, "reason")?,
            done: number(value, "done")?,
        })
    }

    /// Whether the job has reached a final state.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.state.as_str(), "done" | "cancelled" | "failed")
    }
}

fn text(value: &Value, name: &str) -> Result<String> {
    let found = value.get(name).and_then(Value::as_str);
    Ok(found
        .with_context(|| format!("no {name} in {value}"))?
        .to_owned())
}

fn number(value: &Value, name: &str) -> Result<u64> {
    let found = value.get(name).and_then(Value::as_u64);
    found.with_context(|| format!("no {name} in {value}"))
}

/// Returns the array `name` of a response, or the response itself if it is a bare array.
pub(super) fn list<'a>(value: &'a Value, name: &str) -> Result<&'a Vec<Value>> {
    let found = value.get(name).unwrap_or(value).as_array();
    found.with_context(|| format!("no {name} in {value}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(middle: Value) -> Value {
        let member = |id: &str, state: &str| json!({"node_id": id, "boot_id": "b", "name": id, "state": state, "role": "voter"});
        json!({
            "node_id": "a", "revision": 7, "leader": "b",
            "members": [member("a", "up"), member("b", "up"), member("c", "left")],
            "slots": {"ranges": [
                {"first": 0, "last": 99, "owner": "a", "in_sync": ["a", "b"], "epoch": 3},
                middle,
                {"first": 200, "last": 16383, "owner": "b", "in_sync": ["b", "a"], "epoch": 1},
            ]},
        })
    }

    fn view(owner: Value) -> View {
        View::read(&status(
            json!({"first": 100, "last": 199, "owner": owner, "in_sync": ["a", "b"], "epoch": 9}),
        ))
        .unwrap()
    }

    #[test]
    fn a_status_is_read_and_counted() {
        let (before, after) = (view("a".into()), view("b".into()));
        assert_eq!(before.owned(), BTreeMap::from([("a", 200), ("b", 16_184)]));
        assert_eq!(after.moved_since(&before), 100);
        assert_eq!(before.moved_since(&before), 0);
        assert_eq!(before.record(150).unwrap().epoch, 9);
        // CRC16 of "foo" is 12182, as Redis' documentation has it.
        assert_eq!(ultrakv_cache::entry_slot(b"foo"), 12_182);
        assert_eq!(before.owner_of("foo"), Some("b"));
        assert_eq!(before.leader.as_deref(), Some("b"));
        assert_eq!(before.member("c").unwrap().state, "left");
    }

    #[test]
    fn status_with_missing_or_duplicate_slots_is_refused() {
        for (first, last) in [(101, 199), (100, 198), (99, 199), (100, 200)] {
            let range =
                json!({"first": first, "last": last, "owner": "a", "in_sync": [], "epoch": 1});
            assert!(View::read(&status(range)).is_err(), "{first} to {last}");
        }
        let mut short =
            status(json!({"first": 100, "last": 199, "owner": "a", "in_sync": [], "epoch": 1}));
        short["slots"]["ranges"].as_array_mut().unwrap().pop();
        assert!(View::read(&short).is_err());
        assert!(View::read(&json!({})).is_err());
    }

    #[test]
    fn health_problems_are_named() {
        let ids = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<BTreeSet<_>>()
        };
        let both = ids(&["a", "b"]);
        assert_eq!(view("a".into()).blemish(&both, 3), None);
        assert_eq!(view("a".into()).blemish(&both, 2), None);
        let rows = [
            (view("a".into()).blemish(&both, 1), "16384 slots"),
            (view(Value::Null).blemish(&both, 2), "100 slots"),
            (view("c".into()).blemish(&both, 2), "100 slots"),
            (
                view("a".into()).blemish(&ids(&["a", "b", "d"]), 2),
                "members: a up",
            ),
            (view("a".into()).blemish(&ids(&["a"]), 1), "members: a up"),
        ];
        for (found, expected) in rows {
            assert!(
                found.clone().is_some_and(|found| found.contains(expected)),
                "{expected}: {found:?}"
            );
        }
        let mut leaderless = view("a".into());
        leaderless.leader = None;
        assert!(leaderless.blemish(&both, 2).unwrap().contains("leader"));
    }

    #[test]
    fn layouts_and_jobs_are_read() {
        let layout = Layout::read(
            &json!({"node_id": "a", "plan": 4, "unsettled": 2, "nodes": [
                {"node_id": "a", "quota": 5, "owned": 6, "target_owned": 5, "followers": 0}
            ]}),
        )
        .unwrap();
        assert_eq!(
            (
                layout.plan,
                layout.unsettled,
                layout.node("a").unwrap().owned
            ),
            (4, 2, 6)
        );
        let job = json!({"id": "3f", "kind": "drain", "state": "running", "reason": "moving", "done": 1, "total": 2});
        let job = Job::read(&job).unwrap();
        assert!(!job.is_over() && job.id == "3f");
        assert!(
            Job {
                state: "failed".to_owned(),
                ..job
            }
            .is_over()
        );
    }
}
