//! Tests of replicas against an oracle, under arbitrary event orders.

mod appends;
mod commits;
mod fixture;
mod injected;
mod random;
mod scenarios;
