//! The compact encoding of a part of a plan: the list of nodes once, then a small index for each copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_wire::NodeId;

use super::super::packed;
use super::{COPIES_MAX, are_few_and_distinct};

/// Maximum nodes that a one-byte index can address. The highest byte value marks the end of a list.
const NARROW_NODES_MAX: usize = 255;

/// A command that sets the target nodes of a range of consecutive slots.
///
/// # Shape
/// Each slot has `width` indexes into `nodes`: one byte each for at most 255 nodes, otherwise two, little-endian. All ones means
/// that the slot has no further target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotsStage {
    /// The expected current plan number. Applying the command increments it.
    pub plan: u64,
    /// The distinct nodes that the slots' targets refer to by index.
    #[serde(with = "packed")]
    pub nodes: Vec<NodeId>,
    /// The first slot of the range whose targets are set.
    pub first: u16,
    /// The number of target node indexes per slot.
    pub width: u8,
    /// The encoded indexes of the target nodes, slot by slot.
    #[serde(with = "packed")]
    pub map: Vec<u8>,
}

impl SlotsStage {
    /// Builds the command that sets the targets of consecutive slots, each at least one node and at most [`COPIES_MAX`].
    #[must_use]
    pub fn new(plan: u64, first: u16, lists: &[Arc<[NodeId]>]) -> Self {
        let nodes: BTreeSet<NodeId> = lists.iter().flat_map(|list| list.iter().copied()).collect();
        let numbers: BTreeMap<NodeId, usize> = nodes.iter().copied().zip(0..).collect();
        let width = lists.iter().map(|list| list.len()).max().unwrap_or(0);
        let is_narrow = nodes.len() <= NARROW_NODES_MAX;
        let mut map = Vec::new();
        for list in lists {
            let known = list.iter().filter_map(|node| numbers.get(node).copied());
            let padded = known.chain(std::iter::repeat(usize::MAX)).take(width);
            for number in padded {
                let wide = u16::try_from(number).unwrap_or(u16::MAX);
                let [low, high] = wide.to_le_bytes();
                map.push(low);
                if !is_narrow {
                    map.push(high);
                }
            }
        }
        Self {
            plan,
            nodes: nodes.into_iter().collect(),
            first,
            width: u8::try_from(width).unwrap_or(u8::MAX),
            map,
        }
    }

    /// Decodes the targets, slot by slot, or returns `None` if the encoding is invalid. Equal lists share one allocation.
    pub(super) fn lists(&self) -> Option<Vec<Arc<[NodeId]>>> {
        let distinct: BTreeSet<&NodeId> = self.nodes.iter().collect();
        let width = usize::from(self.width);
        if !(1..=COPIES_MAX).contains(&width) || distinct.len() != self.nodes.len() {
            return None;
        }
        let number_bytes = if self.nodes.len() <= NARROW_NODES_MAX {
            1
        } else {
            2
        };
        let rows = self.map.chunks_exact(width * number_bytes);
        if !rows.remainder().is_empty() {
            return None;
        }
        let mut known = BTreeMap::<&[u8], Arc<[NodeId]>>::new();
        let mut lists = Vec::new();
        for row in rows {
            let list = match known.get(row) {
                Some(list) => Arc::clone(list),
                None => {
                    let list = self.list(row, number_bytes)?;
                    known.insert(row, Arc::clone(&list));
                    list
                }
            };
            lists.push(list);
        }
        (!lists.is_empty()).then_some(lists)
    }

    fn list(&self, row: &[u8], number_bytes: usize) -> Option<Arc<[NodeId]>> {
        let numbers = row.chunks_exact(number_bytes).map(|bytes| match *bytes {
            [0xff] | [0xff, 0xff] => None,
            [low] => Some(usize::from(low)),
            [low, high] => Some(usize::from(u16::from_le_bytes([low, high]))),
            _ => None,
        });
        let named: Vec<usize> = numbers.clone().map_while(|number| number).collect();
        // Only padding may follow the end of a list, so that the encoding is canonical.
        let is_canonical = numbers.skip(named.len()).all(|number| number.is_none());
        let nodes = named
            .into_iter()
            .map(|number| self.nodes.get(number).copied());
        let nodes: Arc<[NodeId]> = nodes.collect::<Option<_>>()?;
        (is_canonical && !nodes.is_empty() && are_few_and_distinct(nodes.iter().copied()))
            .then_some(nodes)
    }
}
