//! Tests of replicas against an oracle, under arbitrary event orders.

mod commits;
mod fixture;
mod planted;
mod random;
mod scenarios;
