//! The announce file, which reports a node's bound addresses to the process that started it.
//!
//! It is written atomically and only once the node is ready, so a caller can wait for it to exist.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use ultrakv_cluster::NodeId;

/// The content of the announce file, in which a ready node publishes its addresses and ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The address of the main HTTP listener.
    pub(crate) http: SocketAddr,
    /// The address of the admin listener.
    pub(crate) admin: SocketAddr,
    /// The address of the RESP listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resp: Option<SocketAddr>,
    /// The process id.
    pub(crate) pid: u32,
    /// The node id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node_id: Option<NodeId>,
    /// The address at which a member receives messages from other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<SocketAddr>,
    /// The address at which a member serves block data to other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bulk: Option<SocketAddr>,
    /// The address of each service's own listener.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) services: BTreeMap<String, SocketAddr>,
}

impl Announcement {
    /// Writes the announce file atomically, by renaming a temporary file next to it.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{}", self.pid));
        let text = serde_json::to_string(self)?;
        fs::write(&temporary, text + "\n")?;
        fs::rename(&temporary, path).inspect_err(|_| {
            let _ = fs::remove_file(&temporary);
        })
    }

    /// Reads the announce file; `None` while it does not exist.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_round_trips_and_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("node.json");
        assert_eq!(Announcement::read(&path).expect("readable"), None);
        let announcement = Announcement {
            http: "127.0.0.1:1".parse().expect("an address"),
            admin: "127.0.0.1:2".parse().expect("an address"),
            resp: None,
            pid: 3,
            node_id: None,
            cluster: None,
            bulk: None,
            services: BTreeMap::new(),
        };
        announcement.write(&path).expect("written");
        let text = fs::read_to_string(&path).expect("readable");
        assert!(!text.contains("bulk"), "{text}");
        assert_eq!(
            Announcement::read(&path).expect("readable"),
            Some(announcement.clone())
        );
        let member = Announcement {
            node_id: Some(NodeId::from_u128(7)),
            cluster: Some("127.0.0.1:4".parse().expect("an address")),
            bulk: Some("127.0.0.1:5".parse().expect("an address")),
            services: BTreeMap::from([("bul".to_owned(), announcement.http)]),
            ..announcement
        };
        member.write(&path).expect("written");
        assert_eq!(Announcement::read(&path).expect("readable"), Some(member));
        assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 1);
    }
}
