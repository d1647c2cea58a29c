//! The main listener's Unix socket, for engines on this machine.

use std::io;
use std::net::SocketAddr;

use ultrakv_config::Settings;

use super::{ListenerKind, LocalSocket, NetworkPolicy, StartError};

/// Binds the socket, unless it is switched off or the main listener would refuse its clients, which count as loopback.
pub(super) fn bind(
    settings: &Settings,
    address: SocketAddr,
) -> Result<Option<LocalSocket>, StartError> {
    if !settings.binary.local || !NetworkPolicy::new(&settings.http).allows_loopback() {
        return Ok(None);
    }
    let socket = match LocalSocket::bind(settings.binary.socket.as_deref()) {
        Ok(socket) => socket,
        Err(error) if settings.binary.socket.is_none() => {
            tracing::warn!(code = "socket_unavailable", %error, "engines on this machine will use TCP");
            return Ok(None);
        }
        Err(error) => {
            return Err(StartError::bind(
                ListenerKind::Http,
                address,
                io::Error::other(error),
            ));
        }
    };
    // The file's mode must protect a socket that needs no token, or that spares its clients their certificates.
    let is_protected = settings.auth.asks_proof() && settings.http.tls_client_ca.is_none();
    if is_protected && let Err(error) = socket.open_to_all_users() {
        tracing::warn!(code = "socket_unavailable", %error, "engines of other users will use TCP");
    }
    Ok(Some(socket))
}
