//! TLS for the benchmark's connections.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use ultrakv_wire::client::ALPN;

use crate::args::TrustArguments;
use crate::client::read_text;
use crate::exit::Failure;

pub(super) fn config(trust: &TrustArguments) -> Result<Arc<ClientConfig>, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &trust.authorities {
        Some(path) => certificates(&read_text(path)?)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(unusable)?.with_root_certificates(roots);
    let mut config = match &trust.identity {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let pem = read_text(path)?;
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(unusable)?;
            let config = builder.with_client_auth_cert(certificates(&pem)?, key);
            config.map_err(unusable)?
        }
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// Wraps a connection to `address`, whose host the node's certificate must name.
pub(super) fn wrap(
    stream: TcpStream,
    address: &str,
    config: &Arc<ClientConfig>,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let (host, _port) = address.rsplit_once(':').unwrap_or_default();
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connection = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
    Ok(StreamOwned::new(connection, stream))
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes());
    found.collect::<Result<_, _>>().map_err(unusable)
}

fn unusable(error: impl std::error::Error) -> Failure {
    Failure::caused("setting up TLS", &error).hint("give --ca and --client-cert PEM files")
}
