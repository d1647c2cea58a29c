//! TLS arguments of client commands: the CAs to trust and the client certificate.

use std::path::PathBuf;

use clap::Args;

/// Options for verifying an `https://` listener.
#[derive(Debug, Default, Args)]
pub(crate) struct TrustArguments {
    /// PEM file of the CAs to trust for HTTPS. Default: the system's.
    #[arg(long = "ca", value_name = "FILE", env = "ULTRAKV_CA")]
    pub(crate) authorities: Option<PathBuf>,
    /// PEM file with a client certificate and its key, for listeners that require one.
    #[arg(long = "client-cert", value_name = "FILE", env = "ULTRAKV_CLIENT_CERT")]
    pub(crate) identity: Option<PathBuf>,
}
