//! The folder of a local cluster's certificates, logs and data: a temporary one, or one that a later start continues.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use ultrakv_config::ports;

use crate::exit::{Failure, Status};

/// The number of names to try for a temporary folder.
const FOLDERS_TRIED: u32 = 100;
/// The file with the first of the ports between the nodes, in decimal. Members find each other at their earlier addresses.
const PORT_FILE: &str = "first-port";
/// They are below those that Linux gives to outgoing connections.
const PEER_PORTS: Range<u16> = 20_000..32_000;
/// Two for each of up to nine nodes.
const PEER_PORT_COUNT: u16 = 18;

pub(super) struct Folder {
    pub(super) path: PathBuf,
    /// `None` if the folder is removed at the end.
    kept: Option<Kept>,
}

struct Kept {
    first_port: u16,
    _lock: File,
}

impl Drop for Folder {
    fn drop(&mut self) {
        if self.kept.is_none() {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

impl Folder {
    /// Creates a new folder, so that no other process can have put anything into it.
    pub(super) fn temporary() -> Result<Self, Failure> {
        let base = std::env::temp_dir();
        let pid = std::process::id();
        // A demo that was killed leaves its folder behind, and process ids are reused.
        for attempt in 0..FOLDERS_TRIED {
            let path = base.join(format!("ultrakv-demo-{pid}-{attempt}"));
            match std::fs::create_dir(&path) {
                Ok(()) => return Ok(Self { path, kept: None }),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    let message = format!("{}: cannot be created: {error}", path.display());
                    return Err(Failure::new(Status::Failed, message));
                }
            }
        }
        let message = format!(
            "{}: has too many directories from earlier demos",
            base.display()
        );
        Err(Failure::new(Status::Failed, message).hint("remove its ultrakv-demo-* directories"))
    }

    /// Opens or creates the folder of a cluster of `count` nodes.
    pub(super) fn kept(path: &Path, count: u16) -> Result<Self, Failure> {
        let refuse =
            |reason: &str| Failure::new(Status::Usage, format!("{}: {reason}", path.display()));
        let elsewhere = "name another folder with --data, or keep nothing with --ephemeral";
        let failed = |error: io::Error| refuse(&format!("cannot be used: {error}")).hint(elsewhere);
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(path).map_err(failed)?;
        let mut names = std::fs::read_dir(path).map_err(failed)?.flatten();
        if !path.join(PORT_FILE).exists() && names.any(|it| it.file_name() != "lost+found") {
            return Err(refuse("has files that are not those of --nodes")
                .hint("name a new folder; a backup moves a single node's work to it"));
        }
        if path.join(format!("node-{}.data", count + 1)).exists() {
            return Err(refuse(&format!("has the data of more than {count} nodes"))
                .hint("start as many nodes as before, or add --data or --ephemeral"));
        }
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path.join(PORT_FILE))
            .map_err(failed)?;
        file.try_lock()
            .map_err(|_| refuse("is in use by another cluster").hint(elsewhere))?;
        let first_port = first_port(&mut file).map_err(failed)?;
        Ok(Self {
            path: path.to_owned(),
            kept: Some(Kept {
                first_port,
                _lock: file,
            }),
        })
    }

    /// Whether a folder is that of `--nodes`.
    pub(super) fn is_at(path: &Path) -> bool {
        path.join(PORT_FILE).exists()
    }

    /// Whether the node with this index has run here before.
    pub(super) fn has_data_of(&self, index: usize) -> bool {
        self.path.join(format!("node-{}.data", index + 1)).exists()
    }

    /// The addresses for control messages and for bulk data of the node with this index, if they must stay the same.
    pub(super) fn peer_addresses(&self, index: usize) -> Option<[SocketAddr; 2]> {
        let port = self.kept.as_ref()?.first_port + 2 * u16::try_from(index).ok()?;
        Some([port, port + 1].map(ports::loopback))
    }
}

/// Reads the first port, or chooses and writes it.
fn first_port(file: &mut File) -> io::Result<u16> {
    let text = io::read_to_string(&*file)?;
    if !text.is_empty() {
        let port = text
            .trim()
            .parse()
            .ok()
            .filter(|port| PEER_PORTS.contains(port));
        return port.ok_or_else(|| io::Error::other(format!("{PORT_FILE} is damaged")));
    }
    let is_free = |address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
    let ranges = PEER_PORTS.step_by(PEER_PORT_COUNT.into());
    // Clusters that are created one after the other may later run together.
    let start = usize::try_from(std::process::id()).map_err(io::Error::other)? % ranges.len();
    let mut candidates = ranges.clone().skip(start).chain(ranges);
    let first = candidates.find(|first| {
        (*first..first + PEER_PORT_COUNT)
            .map(ports::loopback)
            .all(is_free)
    });
    let first = first.ok_or(io::ErrorKind::AddrInUse)?;
    writeln!(file, "{first}")?;
    file.sync_all()?;
    Ok(first)
}
