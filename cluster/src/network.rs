//! How this node reaches the others: their addresses, and the transport of each kind of message.

pub(crate) mod addresses;
pub(crate) mod transports;
