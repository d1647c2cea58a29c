//! Arguments of `ultrakv cluster` and `ultrakv node`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Output, TrustArguments};

/// How to reach the admin listener of a running node.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct AdminArguments {
    /// The admin listener of any member: an address and port, or a URL.
    #[arg(
        long,
        visible_alias = "admin-url",
        value_name = "ADDRESS",
        env = "ULTRAKV_ADMIN_URL",
        default_value = "http://127.0.0.1:7801"
    )]
    pub(crate) admin: String,
    /// A file with the admin token: `admin TOKEN` on any line, or the token alone on the first.
    #[arg(long, value_name = "FILE", env = "ULTRAKV_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The certificate authorities to trust.
    #[command(flatten)]
    pub(crate) trust: TrustArguments,
    /// Timeout for each response.
    #[arg(long, value_name = "TIME", env = "ULTRAKV_TIMEOUT", default_value = "15s", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Print members, quorum and guarantees; exit 5 without a quorum.
    Status(AdminArguments),
    /// Print each member's current and target slots.
    Layout(AdminArguments),
    /// Redistribute slots in proportion to the members' capacities.
    Rebalance(RebalanceArguments),
    /// List running and finished jobs.
    Jobs(AdminArguments),
    /// Print a job, cancel it, throttle it, or wait for it.
    Job(JobArguments),
}

/// Options shared by the commands that start a job.
#[derive(Debug, Args)]
pub(crate) struct JobOptions {
    /// Bytes per second that each node may send, such as `20MiB`. Default: `cluster.move_bytes_per_second`.
    #[arg(long, value_name = "BYTES", value_parser = throttle)]
    pub(crate) throttle: Option<Throttle>,
    /// Wait for the job, showing progress on stderr; exit 1 if it fails or is cancelled. Ctrl-C leaves it running.
    #[arg(long)]
    pub(crate) wait: bool,
}

/// `ultrakv cluster rebalance`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv cluster rebalance --wait
  ultrakv cluster rebalance --throttle 20MiB -o json")]
pub(crate) struct RebalanceArguments {
    /// The job.
    #[command(flatten)]
    pub(crate) job: JobOptions,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv cluster job`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv cluster job 3f0b                      a prefix of the id is enough
  ultrakv cluster job 3f0b --wait
  ultrakv cluster job 3f0b --cancel
  ultrakv cluster job 3f0b --throttle 5MiB      --throttle none lifts it")]
pub(crate) struct JobArguments {
    /// The job's id, or a unique prefix of it.
    #[arg(value_name = "ID")]
    pub(crate) id: String,
    /// Cancel the job. A rebalance stops where it is; a join or drain is undone.
    #[arg(long, conflicts_with_all = ["throttle", "wait"])]
    pub(crate) cancel: bool,
    /// Bytes per second that each node may send; `none` restores the nodes' setting.
    #[arg(long, value_name = "BYTES", value_parser = throttle)]
    pub(crate) throttle: Option<Throttle>,
    /// Wait for the job, showing progress on stderr; exit 1 if it fails or is cancelled.
    #[arg(long)]
    pub(crate) wait: bool,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Make the node at --admin join a cluster.
    Join(NodeJoinArguments),
    /// Move a member's slots to the others, so that it can be removed.
    Drain(NodeDrainArguments),
    /// Remove a drained member from the cluster.
    Leave(NodeLeaveArguments),
    /// Remove a member that is permanently down. Data that only it held is lost.
    Forget(NodeForgetArguments),
}

/// `ultrakv node join`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv node join node-1:7802                              for a node on this machine
  ultrakv node join node-1:7802 node-2:7802 --admin 10.0.0.9:7801 --wait

The node must have been started with cluster.certs and node.data. A node started with
cluster.join or --join does not need this command.")]
pub(crate) struct NodeJoinArguments {
    /// Cluster addresses of members (cluster.bind, not HTTP). The first that responds is used.
    #[arg(value_name = "SEED", required = true, value_delimiter = ',')]
    pub(crate) seeds: Vec<String>,
    /// Wait until the node has its slots.
    #[arg(long)]
    pub(crate) wait: bool,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv node drain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv node drain --wait                     the node at --admin
  ultrakv node drain node-3 --leave --wait      drain it, then remove it
  ultrakv node drain 5b0f1c2d3e4f5a6b7c8d9e0f1a2b3c4d --throttle 20MiB

A drained member forwards requests until it is stopped. A restart needs no drain, because a node
hands over its slots on SIGTERM.")]
pub(crate) struct NodeDrainArguments {
    /// The member's id or unique name. Default: the node at --admin.
    #[arg(value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Remove it from the cluster once it is drained.
    #[arg(long)]
    pub(crate) leave: bool,
    /// The job.
    #[command(flatten)]
    pub(crate) job: JobOptions,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv node leave`.
#[derive(Debug, Args)]
pub(crate) struct NodeLeaveArguments {
    /// The member's id or unique name. Default: the node at --admin.
    #[arg(value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv node forget`.
#[derive(Debug, Args)]
#[command(after_help = "\
Do not use this for a member that will restart. Entries that only it held are lost, unless another
member has a current log of them. If it runs again, it joins as a new member, without its blocks.")]
pub(crate) struct NodeForgetArguments {
    /// The member's id or unique name.
    #[arg(value_name = "NODE")]
    pub(crate) node: String,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// A job's transfer rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Throttle {
    /// Each node's own setting applies.
    NodeDefault,
    /// At most this many bytes per second.
    Bytes(u64),
}

impl Throttle {
    /// Returns the bytes per second, or `None` if each node's own setting applies.
    pub(crate) const fn bytes(self) -> Option<u64> {
        match self {
            Self::NodeDefault => None,
            Self::Bytes(bytes) => Some(bytes),
        }
    }
}

fn throttle(text: &str) -> Result<Throttle, String> {
    if text == "none" {
        return Ok(Throttle::NodeDefault);
    }
    match super::policy::size(text) {
        Ok(0) => Err("a throttle of 0 would stall the job: cancel it instead".to_owned()),
        Ok(bytes) => Ok(Throttle::Bytes(bytes)),
        Err(_) => Err("expected bytes per second, such as 20MiB, or `none`".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Arguments, Command};

    fn parse(line: &str) -> Result<Command, clap::error::ErrorKind> {
        let args = ["ultrakv"].into_iter().chain(line.split_whitespace());
        Arguments::try_parse_from(args)
            .map(|arguments| arguments.command)
            .map_err(|error| error.kind())
    }

    #[test]
    fn operations_are_read_as_they_are_typed() {
        let Ok(Command::Node(NodeCommand::Drain(drain))) = parse(
            "node drain node-3 --leave --wait --throttle 20MiB --admin 10.0.0.9:7801 -o yaml",
        ) else {
            panic!("a drain")
        };
        assert_eq!(drain.node.as_deref(), Some("node-3"));
        assert!(drain.leave && drain.job.wait);
        assert_eq!(drain.job.throttle, Some(Throttle::Bytes(20 << 20)));
        assert_eq!(drain.reach.admin, "10.0.0.9:7801");
        assert_eq!(drain.reach.output, Output::Yaml);
        let Ok(Command::Node(NodeCommand::Join(join))) = parse("node join a:1,b:2 c:3") else {
            panic!("a join")
        };
        assert_eq!(join.seeds, ["a:1", "b:2", "c:3"]);
        let Ok(Command::Cluster(ClusterCommand::Job(job))) =
            parse("cluster job 3f0b --throttle none")
        else {
            panic!("a job")
        };
        assert_eq!(
            (job.id.as_str(), job.throttle),
            ("3f0b", Some(Throttle::NodeDefault))
        );
        for line in [
            "cluster status",
            "cluster layout -o json",
            "cluster jobs",
            "cluster job 3 --cancel",
            "cluster job 3 --throttle 1MB --wait",
            "cluster rebalance --wait",
            "node drain",
            "node leave",
            "node leave node-3",
            "node forget node-3",
        ] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn conflicting_or_missing_arguments_are_usage_errors() {
        for line in [
            "node join",
            "node forget",
            "cluster job",
            "cluster job 3 --cancel --throttle 1MB",
            "cluster job 3 --cancel --wait",
            "cluster rebalance --throttle 0",
            "cluster rebalance --throttle fast",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
        let Ok(Command::Start(start)) = parse("start --certs c --data d --join a:1 b:2") else {
            panic!("a start")
        };
        assert_eq!(start.settings.join, ["a:1", "b:2"]);
        assert!(!start.settings.found);
        assert!(parse("start --found --join a:1").is_ok());
    }
}
