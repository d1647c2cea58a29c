//! A test client that presents any certificate to the block transfer port, sends any bytes, and records the response.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, SignatureScheme, StreamOwned};
use ultrakv_actors::Clock;
use ultrakv_cluster::peer::Refused;
use ultrakv_cluster::transport::tls::{Credentials, Identity, NODE_CERT, NODE_KEY};
use ultrakv_cluster::wire::{Decoder, Kind, Limits};

/// The timeout for connecting, reading and writing.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The most bytes of a node's response that the test client reads.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// The node's response to the test client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeReaction {
    /// The node refused the TLS handshake, with this error.
    Alert(String),
    /// The node sent a refusal frame with this code.
    Refusal(String),
    /// The node closed the connection without a response.
    Closed,
    /// The node accepted the client: it sent a frame other than a refusal.
    LetIn,
    /// The node did not respond within [`IO_TIMEOUT`].
    Nothing,
}

/// A test client that trusts the cluster's public CA certificate, and presents any client certificate.
pub(super) struct Intruder(Arc<ClientConfig>);

impl Intruder {
    /// Creates a client that verifies servers as the node with this certificate folder does.
    pub(super) fn new(folder: &Path) -> Result<Self> {
        let credentials = Credentials::load(folder, Clock::machine().unix())?;
        Ok(Self(Identity::new(&credentials)?.client_config()))
    }

    /// Builds a TLS client configuration with the certificate of a folder, or with none.
    fn config(&self, folder: Option<&Path>) -> Result<ClientConfig> {
        let mut config = ClientConfig::clone(&self.0);
        let mut certificate = None;
        if let Some(folder) = folder {
            let cert =
                CertificateDer::from_pem_file(folder.join(NODE_CERT)).context("its certificate")?;
            let key = PrivateKeyDer::from_pem_file(folder.join(NODE_KEY)).context("its key")?;
            let key = config
                .crypto_provider()
                .key_provider
                .load_private_key(key)?;
            certificate = Some(Arc::new(CertifiedKey::new(vec![cert], key)));
        }
        config.client_auth_cert_resolver = Arc::new(FixedCertificate(certificate));
        Ok(config)
    }

    /// Connects with the certificate of a folder (or none), sends bytes, and reads until the other side closes.
    pub(super) fn visit(
        &self,
        port: SocketAddr,
        folder: Option<&Path>,
        bytes: &[u8],
    ) -> Result<NodeReaction> {
        let socket = connect(port)?;
        let name = ServerName::try_from("ultrakv")?;
        let connection = ClientConnection::new(Arc::new(self.config(folder)?), name)?;
        let mut stream = StreamOwned::new(connection, socket);
        // A refused handshake may surface while writing or reading; the read reports it either way.
        let _may_be_refused = stream.write_all(bytes).and_then(|()| stream.flush());
        stream.conn.send_close_notify();
        let _may_be_gone = stream.flush();
        let mut received = Vec::new();
        let ended = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut received);
        Ok(classify(&received, ended))
    }
}

/// Presents a fixed client certificate, or none, to any server.
#[derive(Debug)]
struct FixedCertificate(Option<Arc<CertifiedKey>>);

impl ResolvesClientCert for FixedCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.is_some()
    }
}

/// Like [`Intruder::visit`], but without TLS.
pub(super) fn visit_plain(port: SocketAddr, bytes: &[u8]) -> Result<NodeReaction> {
    let mut socket = connect(port)?;
    let _may_be_refused = socket.write_all(bytes);
    let _may_be_gone = socket.shutdown(Shutdown::Write);
    let mut received = Vec::new();
    let ended = socket.take(RESPONSE_BYTES_MAX).read_to_end(&mut received);
    // TLS responds to other data with an alert record, which has type 21.
    if received.first() == Some(&21) {
        return Ok(NodeReaction::Alert("a TLS alert".to_owned()));
    }
    Ok(classify(&received, ended))
}

fn connect(port: SocketAddr) -> Result<TcpStream> {
    let socket = TcpStream::connect_timeout(&port, IO_TIMEOUT).context("connecting")?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(socket)
}

fn classify(received: &[u8], ended: io::Result<usize>) -> NodeReaction {
    let mut decoder = Decoder::new(Limits::SMALL);
    decoder.push(received);
    if let Ok(Some(frame)) = decoder.next_frame() {
        return match frame.envelope.kind {
            Kind::Refusal => {
                let code = frame.header::<Refused>().map(|refused| refused.code);
                NodeReaction::Refusal(code.unwrap_or_else(|error| error.to_string()))
            }
            _ => NodeReaction::LetIn,
        };
    }
    match ended {
        Ok(_) => NodeReaction::Closed,
        Err(error) => match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => NodeReaction::Nothing,
            io::ErrorKind::InvalidData | io::ErrorKind::Other => {
                NodeReaction::Alert(error.to_string())
            }
            _ => NodeReaction::Closed,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::TcpListener;
    use std::thread;

    use bytes::Bytes;
    use rustls::{ServerConnection, StreamOwned as Owned};
    use ultrakv_cluster::NodeId;
    use ultrakv_cluster::transport::tls::{Authority, ClusterName, Subject};
    use ultrakv_cluster::wire::{Encoded, Envelope};

    use super::*;

    fn issue(authority: &Authority, pem: &str, folder: &Path, id: u128, days: u32, ago_ms: u64) {
        let now = ultrakv_actors::UnixMs(Clock::machine().unix().0 - ago_ms);
        let issued = authority
            .issue(&Subject::Node(NodeId::from_u128(id)), days, now)
            .unwrap();
        Credentials::write(folder, pem, &issued, true).unwrap();
    }

    /// The server side of a handshake; responds to any input with one frame.
    fn serve(listener: &TcpListener, identity: &Identity, response: &[u8]) {
        let (socket, _) = listener.accept().unwrap();
        let connection = ServerConnection::new(identity.server_config()).unwrap();
        let mut stream = Owned::new(connection, socket);
        let mut received = Vec::new();
        if stream.read_to_end(&mut received).is_ok() {
            stream.write_all(response).unwrap();
            stream.conn.send_close_notify();
        }
        drop(stream.flush());
    }

    #[test]
    fn intruder_receives_alerts_and_refusals() {
        let folder = tempfile::tempdir().unwrap();
        let now = Clock::machine().unix();
        let name = ClusterName::parse("blue").unwrap();
        let (authority, ca) = Authority::create(name.clone(), now).unwrap();
        let (other_authority, other_ca) = Authority::create(name, now).unwrap();
        let at = |name: &str| folder.path().join(name);
        issue(&authority, &ca.cert_pem, &at("node"), 1, 1, 0);
        issue(&authority, &ca.cert_pem, &at("good"), 2, 1, 0);
        issue(&authority, &ca.cert_pem, &at("old"), 3, 1, 3 * 86_400_000);
        issue(
            &other_authority,
            &other_ca.cert_pem,
            &at("strange"),
            4,
            1,
            0,
        );
        let identity = Identity::new(&Credentials::load(&at("node"), now).unwrap()).unwrap();
        let refused = Refused {
            code: "wire_version".to_owned(),
            message: String::new(),
            hint: String::new(),
        };
        let envelope = Envelope {
            kind: Kind::Refusal,
            node: NodeId::from_u128(1),
            request: 0,
        };
        let frame = Encoded::new(envelope, &refused, Bytes::new(), Limits::SMALL)
            .unwrap()
            .to_vec();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap();
        let intruder = Intruder::new(&at("good")).unwrap();
        let connect_with = |folder: Option<&Path>| {
            thread::scope(|scope| {
                let server = scope.spawn(|| serve(&listener, &identity, &frame));
                let reaction = intruder.visit(port, folder, b"anything").unwrap();
                server.join().unwrap();
                reaction
            })
        };
        assert_eq!(
            connect_with(Some(&at("good"))),
            NodeReaction::Refusal("wire_version".to_owned())
        );
        for (folder, expected) in [
            (Some(at("old")), "xpired"),
            // The same CA name with another key: the signature is invalid.
            (Some(at("strange")), "DecryptError"),
            (None, "ertificate"),
        ] {
            match connect_with(folder.as_deref()) {
                NodeReaction::Alert(alert) => {
                    assert!(alert.contains(expected), "{expected}: {alert}")
                }
                other => panic!("{folder:?}: {other:?}"),
            }
        }
        let server = thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &identity, &frame));
            let reaction = visit_plain(port, b"GET / HTTP/1.0\r\n\r\n").unwrap();
            server.join().unwrap();
            reaction
        });
        assert_matches!(server, NodeReaction::Alert(_));
    }
}
