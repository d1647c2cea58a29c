//! The arguments of `ultrakv certs`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use rustls::pki_types::ServerName;
use ultrakv_cluster::transport::tls::NODE_DAYS_DEFAULT;

use super::Output;

/// `ultrakv certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Create a new cluster's CA: ca.pem and ca.key.
    Init(CertsInitArguments),
    /// Create one node's certificate: ca.pem, node.pem and node.key.
    Node(CertsNodeArguments),
    /// Renew node certificates in place; running nodes reload them.
    Renew(CertsRenewArguments),
    /// Issue certificates to the pods of a Helm release. The chart runs this.
    Serve(CertsServeArguments),
    /// Get this pod's certificate from `certs serve`. The chart runs this.
    Request(CertsRequestArguments),
}

/// `ultrakv certs init`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv certs init --out ca --cluster blue
  ultrakv certs node --ca ca --out node-1

Anyone with ca.key can add nodes to this cluster. Do not copy it to the nodes.")]
pub(crate) struct CertsInitArguments {
    /// Output directory; created if missing.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) out: PathBuf,
    /// The cluster's name: 1 to 63 of a-z, 0-9 and -, beginning with a letter.
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: String,
    /// Overwrite files. Certificates from the old CA will no longer be trusted.
    #[arg(long)]
    pub(crate) force: bool,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv certs node`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv certs node --ca ca --out node-1
  ultrakv certs node --ca ca --out node-1 --host kv.example   also for http.tls_cert
  ultrakv certs node --ca ca --out node-1 --id 5b0f...        replace a node's lost files")]
pub(crate) struct CertsNodeArguments {
    /// The CA's directory.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) ca: PathBuf,
    /// Output directory; created if missing.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) out: PathBuf,
    /// The node's id, 32 hexadecimal digits. Default: random.
    #[arg(long, value_name = "ID")]
    pub(crate) id: Option<String>,
    /// A name or address by which clients reach the node, beside localhost; may be repeated.
    #[arg(long = "host", value_name = "NAME", value_parser = host)]
    pub(crate) hosts: Vec<String>,
    /// Validity in days.
    #[arg(long, value_name = "DAYS", default_value_t = NODE_DAYS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub(crate) days: u32,
    /// Overwrite files.
    #[arg(long)]
    pub(crate) force: bool,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv certs renew`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv certs renew --ca ca --out node-1 node-2 node-3

Nodes keep their ids and need no restart. The CA's certificate is renewed too when it nears its end.")]
pub(crate) struct CertsRenewArguments {
    /// The CA's directory.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) ca: PathBuf,
    /// The nodes' directories, from `ultrakv certs node`.
    #[arg(long, value_name = "FOLDER", required = true, num_args = 1..)]
    pub(crate) out: Vec<PathBuf>,
    /// Validity in days.
    #[arg(long, value_name = "DAYS", default_value_t = NODE_DAYS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub(crate) days: u32,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv certs serve`.
#[derive(Debug, Args)]
pub(crate) struct CertsServeArguments {
    /// The CA's directory.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) ca: PathBuf,
    /// A directory for this server's own certificate.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) out: PathBuf,
    /// The address to listen on.
    #[arg(long, value_name = "IP")]
    pub(crate) address: IpAddr,
    /// The port to listen on.
    #[arg(long, default_value_t = 7805)]
    pub(crate) port: u16,
    /// The name by which pods reach this server.
    #[arg(long, value_name = "NAME", value_parser = host)]
    pub(crate) own_host: String,
    /// A name by which clients reach the members; may be repeated.
    #[arg(long = "host", value_name = "NAME", value_parser = host)]
    pub(crate) hosts: Vec<String>,
    /// The Helm release whose pods get certificates.
    #[arg(long, value_name = "NAME")]
    pub(crate) release: String,
    /// The release's namespace.
    #[arg(long, value_name = "NAME")]
    pub(crate) namespace: String,
    /// What precedes the machine's name in the name from which a block member's id follows.
    #[arg(long, value_name = "TEXT")]
    pub(crate) machine_prefix: String,
    /// The config map in which ca.pem is published.
    #[arg(long, value_name = "NAME")]
    pub(crate) config_map: String,
    /// The API server.
    #[arg(
        long,
        value_name = "URL",
        default_value = "https://kubernetes.default.svc"
    )]
    pub(crate) kubernetes: String,
    /// The directory with the API server's ca.crt, and this server's token for it.
    #[arg(
        long,
        value_name = "FOLDER",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    pub(crate) account: PathBuf,
}

/// `ultrakv certs request`.
#[derive(Debug, Args)]
pub(crate) struct CertsRequestArguments {
    /// The https:// URL of `ultrakv certs serve`.
    #[arg(long, value_name = "URL")]
    pub(crate) url: String,
    /// The published ca.pem.
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: PathBuf,
    /// The token that Kubernetes has bound to this pod.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: PathBuf,
    /// This pod's address.
    #[arg(long, value_name = "IP")]
    pub(crate) address: IpAddr,
    /// Output directory; created if missing.
    #[arg(long, value_name = "FOLDER")]
    pub(crate) out: PathBuf,
}

fn host(text: &str) -> Result<String, &'static str> {
    match ServerName::try_from(text.trim_prefix("*.")) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("use a host name or an IP address, without a scheme or a port"),
    }
}
