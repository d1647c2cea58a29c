//! Preflight checks of a member's certificates and ports, and of every node's data folder.
//!
//! Startup first loads a model, which can take minutes, so these errors are reported before that. The checks hold on to nothing,
//! and the real start repeats them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::{Access, FlockOperation};
use ultrakv_actors::clock::Clock;
use ultrakv_cluster_transport::TransportError;
use ultrakv_cluster_transport::tls::{Credentials, Identity};

use crate::plan::{ClusterPlan, MemberPlan, consensus_folder};
use crate::start::ClusterStartError;
use crate::storage::Folders;

impl ClusterPlan {
    /// Checks whether a member could start with this plan, as far as that can be determined quickly.
    ///
    /// # Errors
    /// The error that the start would return later.
    pub fn check(&self, clock: &Clock) -> Result<(), ClusterStartError> {
        let Some(member) = &self.member else {
            return Ok(());
        };
        let credentials = Credentials::load(&member.certs, clock.unix())?;
        Identity::new(&credentials)?;
        Ok(ports(member)?)
    }
}

impl Folders {
    /// Creates the data folder if necessary, makes it private, and checks that the node could use it.
    ///
    /// # Errors
    /// If it cannot be written, or a member uses it.
    pub fn check(&self) -> Result<(), ClusterStartError> {
        let Some(path) = &self.data else {
            return Ok(());
        };
        folder(path).map_err(|source| ClusterStartError::Data {
            path: path.clone(),
            source,
        })
    }
}

fn ports(member: &MemberPlan) -> Result<(), TransportError> {
    let free = |address: SocketAddr, bound: io::Result<()>| {
        bound.map_err(|source| TransportError::Bind { address, source })
    };
    free(member.bind, UdpSocket::bind(member.bind).map(drop))?;
    let bulk = TcpListener::bind(member.bulk_bind);
    free(member.bulk_bind, bulk.map(drop))
}

/// Checks that this process can write to the data folder, and that no other node uses it.
fn folder(data: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(data)?;
    rustix::fs::access(data, Access::WRITE_OK | Access::EXEC_OK)?;
    make_private(data)?;
    make_private(&consensus_folder(data))?;
    // The library that keeps the log locks this file while a node runs.
    let log = ultrakv_cluster_raft::log_folder(&consensus_folder(data));
    match File::open(log.join("db")) {
        Ok(file) => Ok(rustix::fs::flock(
            &file,
            FlockOperation::NonBlockingLockExclusive,
        )?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Closes a folder to other accounts, unless it is missing, is another's, as a mounted volume may be, or is shared on purpose.
fn make_private(folder: &Path) -> io::Result<()> {
    const OTHERS: u32 = 0o077;
    const STICKY: u32 = 0o1000;
    let metadata = match fs::metadata(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    let mode = metadata.mode();
    let is_ours = metadata.uid() == rustix::process::geteuid().as_raw() && mode & STICKY == 0;
    if !is_ours || mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(folder, Permissions::from_mode(mode & !OTHERS))
}
