//! `ultrakv-raft-commits`: measures the commit throughput and latency of directory records on three nodes.
//!
//! The members are real processes with certificates, the QUIC transport, a Raft log on disk and the metadata state machine.
//! Their shards report blocks, half additions and half removals, with one batch in flight per shard, as on a node. This process
//! starts and coordinates them and aggregates the results.

mod drive;
mod member;
mod shard;

use clap::Parser;

#[derive(Parser)]
enum Arguments {
    /// Starts three members, has them agree, and prints one JSON object.
    Drive(drive::Arguments),
    /// Runs one member, which is controlled by lines of JSON on its standard input.
    Member(member::Arguments),
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse() {
        Arguments::Drive(arguments) => drive::run(&arguments),
        Arguments::Member(arguments) => member::run(&arguments),
    }
}
