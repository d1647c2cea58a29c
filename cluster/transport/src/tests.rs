//! Tests of the transports over real sockets: delivery, limits, and refusing bad peers while good ones are served.

mod bulk;
mod fixture;
mod golden;
mod hostile;
mod link;
mod mesh;
mod quic;
mod rdma;
mod simulated_rdma;
mod untrusted;
