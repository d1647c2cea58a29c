//! Connects the transport to this node: peer addresses, and the handler of each kind of message.

pub(crate) mod addresses;
pub(crate) mod dispatch;
pub(crate) mod routing;
mod subject;
pub(crate) mod whereabouts;
