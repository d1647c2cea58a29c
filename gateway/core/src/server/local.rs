//! The Unix socket for clients on this machine.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net;
use std::path::{Path, PathBuf};

use thiserror::Error;
use tokio::net::{UnixListener, UnixStream};
use uuid::Uuid;

/// Why the socket could not be opened.
#[derive(Debug, Error)]
#[error("its Unix socket {name} cannot be opened: {source}")]
pub struct LocalSocketError {
    name: String,
    source: io::Error,
}

/// A listening Unix socket. Its file, if it has one, is removed when it is dropped.
#[derive(Debug)]
pub struct LocalSocket {
    listener: UnixListener,
    name: String,
    path: Option<PathBuf>,
}

impl LocalSocket {
    /// Listens at `path`, replacing a socket that a dead process left there. Without a path it listens at a random name in the
    /// abstract namespace, which is as reachable as loopback, needs no file and cannot collide.
    ///
    /// # Errors
    /// If the system cannot bind the socket.
    pub fn bind(path: Option<&Path>) -> Result<Self, LocalSocketError> {
        let path = path.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        let (name, listener) = if let Some(path) = &path {
            remove_stale(path);
            (path.display().to_string(), net::UnixListener::bind(path))
        } else {
            let name = format!("ultrakv-{}", Uuid::new_v4().simple());
            let address = net::SocketAddr::from_abstract_name(&name);
            let listener = address.and_then(|address| net::UnixListener::bind_addr(&address));
            (format!("@{name}"), listener)
        };
        let listener = listener.and_then(|listener| {
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        });
        match listener {
            Ok(listener) => Ok(Self {
                listener,
                name,
                path,
            }),
            Err(source) => Err(LocalSocketError { name, source }),
        }
    }

    /// Lets every user connect who can reach the socket's folder.
    ///
    /// # Errors
    /// If the system cannot change the file's mode.
    pub fn open_to_all_users(&self) -> io::Result<()> {
        match &self.path {
            Some(path) => std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)),
            None => Ok(()),
        }
    }

    /// The socket's path, or `@` and its abstract name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // A file that stays is replaced at the next start.
            let _ = std::fs::remove_file(path);
        }
    }
}

fn remove_stale(path: &Path) {
    let is_socket = path
        .symlink_metadata()
        .is_ok_and(|found| found.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && net::UnixStream::connect(path).is_err_and(is_refused) {
        // If it cannot be removed, binding reports that the address is taken.
        let _ = std::fs::remove_file(path);
    }
}
