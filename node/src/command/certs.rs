//! `ultrakv certs`: creates and renews a cluster's CA and its node certificates. It never prints a private key.

mod issuer;
mod kubernetes;

use std::path::Path;

use serde::Serialize;
use ultrakv_actors::{Clock, Entropy, UnixMs};
use ultrakv_cluster::NodeId;
use ultrakv_cluster::transport::tls::{
    AUTHORITY_CERT, AUTHORITY_KEY, Authority, CertsError, ClusterName, Credentials, Issued,
    NODE_CERT, NODE_KEY, Subject,
};

use crate::args::{CertsCommand, CertsInitArguments, CertsNodeArguments, CertsRenewArguments};
use crate::exit::{Failure, Status};
use crate::output;

/// The files that were created, and their folder.
#[derive(Debug, Serialize)]
struct Created {
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<String>,
    folder: String,
    files: Vec<&'static str>,
}

/// The result of `certs renew`.
#[derive(Debug, Serialize)]
struct Renewed {
    renewed: Vec<Created>,
}

/// Runs a `certs` subcommand and prints what it created.
pub(super) fn run(command: &CertsCommand) -> Result<(), Failure> {
    let now = Clock::machine().unix();
    let (made, format) = match command {
        CertsCommand::Init(arguments) => (init(arguments, now)?, arguments.output),
        CertsCommand::Node(arguments) => (node(arguments, now)?, arguments.output),
        CertsCommand::Renew(arguments) => return renew(arguments, now),
        CertsCommand::Serve(arguments) => return super::block_on(issuer::serve(arguments)),
        CertsCommand::Request(arguments) => return super::block_on(issuer::request(arguments)),
    };
    output::result(format, &made, || output::print_text_table(&rows(&made)))
}

fn init(arguments: &CertsInitArguments, now: UnixMs) -> Result<Created, Failure> {
    let cluster = ClusterName::parse(&arguments.cluster).ok_or_else(|| {
        Failure::new(
            Status::Usage,
            format!("{:?} is not a valid cluster name", arguments.cluster),
        )
        .hint("use 1 to 63 characters from a-z, 0-9 and -, beginning with a letter")
    })?;
    let authority = make_authority(&arguments.out, cluster, arguments.force, now)?;
    Ok(Created {
        cluster: authority.cluster().to_string(),
        node_id: None,
        folder: shown(&arguments.out),
        files: vec![AUTHORITY_CERT, AUTHORITY_KEY],
    })
}

fn node(arguments: &CertsNodeArguments, now: UnixMs) -> Result<Created, Failure> {
    let id = match &arguments.id {
        Some(text) => NodeId::parse(text).ok_or_else(|| {
            Failure::new(Status::Usage, format!("{text:?} is not a valid node id"))
                .hint("use 32 lower-case hexadecimal digits, or omit --id to generate an id")
        })?,
        None => random_node_id()?,
    };
    let made = make_node(
        &NodeCertOptions {
            ca: &arguments.ca,
            out: &arguments.out,
            id,
            hosts: &arguments.hosts,
            days: arguments.days,
            force: arguments.force,
        },
        now,
    )?;
    Ok(node_files(&made, &arguments.out))
}

fn renew(arguments: &CertsRenewArguments, now: UnixMs) -> Result<(), Failure> {
    let mut renewed = Vec::new();
    for folder in &arguments.out {
        let made = Credentials::renew(&arguments.ca, folder, arguments.days, now);
        renewed.push(node_files(&made.map_err(|e| failure(&e))?, folder));
    }
    let table: Vec<Vec<String>> = renewed.iter().flat_map(rows).collect();
    output::result(arguments.output, &Renewed { renewed }, || {
        output::print_text_table(&table)
    })
}

fn node_files(made: &Credentials, folder: &Path) -> Created {
    Created {
        cluster: made.cluster.to_string(),
        node_id: Some(made.node.to_string()),
        folder: shown(folder),
        files: vec![AUTHORITY_CERT, NODE_CERT, NODE_KEY],
    }
}

/// The options for issuing a node's certificate.
pub(super) struct NodeCertOptions<'a> {
    /// The certificate authority's folder.
    pub(super) ca: &'a Path,
    /// The output folder for the node's certificate.
    pub(super) out: &'a Path,
    /// The node id.
    pub(super) id: NodeId,
    /// The names and addresses by which other machines' clients reach the node.
    pub(super) hosts: &'a [String],
    /// The certificate's validity in days.
    pub(super) days: u32,
    /// Whether files may be overwritten.
    pub(super) force: bool,
}

/// Generates a random node id.
pub(super) fn random_node_id() -> Result<NodeId, Failure> {
    NodeId::draw(&Entropy::machine())
        .map_err(|error| Failure::caused("cannot generate an id", &error))
}

/// Creates a cluster's certificate authority and writes it to a folder.
pub(super) fn make_authority(
    out: &Path,
    cluster: ClusterName,
    force: bool,
    now: UnixMs,
) -> Result<Authority, Failure> {
    let (authority, issued) = Authority::create(cluster, now).map_err(|e| failure(&e))?;
    Authority::write(out, &issued, force).map_err(|e| failure(&e))?;
    Ok(authority)
}

/// Issues a node's certificate and writes it to a folder. Returns the credentials as the node will read them.
pub(super) fn make_node(
    options: &NodeCertOptions<'_>,
    now: UnixMs,
) -> Result<Credentials, Failure> {
    let (authority, authority_pem) = Authority::load(options.ca, now).map_err(|e| failure(&e))?;
    let issued = issue(&authority, options.id, options.hosts, options.days, now)?;
    Credentials::write(options.out, &authority_pem, &issued, options.force)
        .map_err(|e| failure(&e))?;
    // What was written must be what a node will accept.
    Credentials::load(options.out, now).map_err(|e| failure(&e))
}

/// Issues a node's certificate, which clients on its own machine accept too.
fn issue(
    authority: &Authority,
    id: NodeId,
    hosts: &[String],
    days: u32,
    now: UnixMs,
) -> Result<Issued, Failure> {
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let hosts = [hosts, &loopback].concat();
    let issued = authority.issue_with_hosts(&Subject::Node(id), &hosts, days, now);
    issued.map_err(|e| failure(&e))
}

fn rows(made: &Created) -> Vec<Vec<String>> {
    let mut rows = vec![vec!["cluster".to_owned(), made.cluster.clone()]];
    if let Some(id) = &made.node_id {
        rows.push(vec!["node id".to_owned(), id.clone()]);
    }
    rows.push(vec!["folder".to_owned(), made.folder.clone()]);
    rows.push(vec!["files".to_owned(), made.files.join(", ")]);
    rows
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

fn failure(error: &CertsError) -> Failure {
    Failure::caused("creating certificates", error).code(error.code())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Arguments, Command};

    fn run_line(line: &[&str]) -> Result<(), Failure> {
        let arguments = Arguments::try_parse_from([&["ultrakv", "certs"], line].concat());
        match arguments.expect("the line is well formed").command {
            Command::Certs(command) => run(&command),
            other => panic!("another command: {other:?}"),
        }
    }

    #[test]
    fn an_authority_and_a_node_are_made_once_and_load() {
        let home = tempfile::tempdir().unwrap();
        let (ca, out) = (home.path().join("ca"), home.path().join("n1"));
        let (ca, out) = (ca.to_str().unwrap(), out.to_str().unwrap());
        let init = ["init", "--out", ca, "--cluster", "blue"];
        run_line(&init).unwrap();
        let again = run_line(&init).unwrap_err();
        assert!(again.message.unwrap().contains("exists already"));
        assert!(again.hint.unwrap().contains("--force"));

        let id = "000000000000000000000000000000ab";
        run_line(&["node", "--ca", ca, "--out", out, "--id", id]).unwrap();
        let credentials = Credentials::load(Path::new(out), Clock::machine().unix()).unwrap();
        assert_eq!(credentials.node.to_string(), id);
        assert_eq!(credentials.cluster.as_str(), "blue");
        run_line(&["node", "--ca", ca, "--out", out]).unwrap_err();
        run_line(&["node", "--ca", ca, "--out", out, "--force"]).unwrap();
        let drawn = Credentials::load(Path::new(out), Clock::machine().unix()).unwrap();
        assert_ne!(drawn.node.to_string(), id);
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        let home = tempfile::tempdir().unwrap();
        let out = home.path().to_str().unwrap();
        let name = run_line(&["init", "--out", out, "--cluster", "Not a name"]).unwrap_err();
        assert_eq!(name.status, Status::Usage);
        let id = run_line(&["node", "--ca", out, "--out", out, "--id", "7"]).unwrap_err();
        assert_eq!(id.status, Status::Usage);
        let missing = run_line(&["node", "--ca", out, "--out", out]).unwrap_err();
        assert!(missing.message.unwrap().contains("does not exist"));
        assert!(missing.hint.unwrap().contains("certs init"));
    }
}
