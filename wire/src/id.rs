//! Identifiers of nodes, of their incarnations and of domains.
//!
//! A node without a data directory generates a new id at each start.

use std::fmt;

use crate::{BootId, Entropy, EntropyError, hex_id};

/// The id of a node and the data it holds. A node that loses its data restarts with a new id.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u128);

impl NodeId {
    /// Draws the id of a new node.
    ///
    /// # Errors
    /// If the operating system cannot provide randomness.
    pub fn draw(entropy: &Entropy) -> Result<Self, EntropyError> {
        entropy.draw().map(|bytes| Self(u128::from_le_bytes(bytes)))
    }

    /// The node id as stored in frames.
    #[must_use]
    pub const fn to_u128(self) -> u128 {
        self.0
    }

    /// Creates a node id from its number in a frame, a certificate or a stored record.
    #[must_use]
    pub const fn from_u128(id: u128) -> Self {
        Self(id)
    }

    /// Reads an id as it is printed: 32 lower-case hexadecimal digits and nothing else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        hex_id::parse(text).map(Self)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

impl serde::Serialize for NodeId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        hex_id::serialize(self.0, serializer)
    }
}

impl<'de> serde::Deserialize<'de> for NodeId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        hex_id::deserialize(deserializer).map(Self)
    }
}

/// One run of a node or of one of its shards. What was granted to one incarnation is not valid for the next.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Incarnation {
    /// The node that this incarnation belongs to.
    pub node: NodeId,
    /// The boot id of this run of the node or shard.
    pub boot: BootId,
}

/// Identifies a domain's generation between nodes. It reveals nothing of the secret and, unlike an arena id, is the same on every node.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct DomainTag(pub [u8; 16]);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_digits_for_people_and_bytes_for_machines() {
        let entropy = Entropy::seeded(3);
        let incarnation = Incarnation {
            node: NodeId::draw(&entropy).unwrap(),
            boot: BootId::draw(&entropy).unwrap(),
        };
        let text = serde_json::to_string(&incarnation).unwrap();
        assert!(
            text.contains(&format!("\"{}\"", incarnation.node)),
            "{text}"
        );
        assert_eq!(
            serde_json::from_str::<Incarnation>(&text).unwrap(),
            incarnation
        );
        let bytes = rmp_serde::to_vec(&incarnation).unwrap();
        assert!(bytes.len() <= 2 * 18 + 1, "{} bytes", bytes.len());
        assert_eq!(
            rmp_serde::from_slice::<Incarnation>(&bytes).unwrap(),
            incarnation
        );
        for wrong in ["\"\"", "\"0\"", "7", "\"000000000000000000000000000000zz\""] {
            assert!(serde_json::from_str::<NodeId>(wrong).is_err(), "{wrong}");
        }
    }
}
