//! Replicas against an oracle: what happens to each other under any order of events. It must never know sockets.

mod fixture;
mod planted;
mod random;
mod scenarios;
