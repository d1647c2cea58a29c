//! A reliable queue pair of libibverbs, with a completion queue of its own that wakes a task.

#![expect(unsafe_code, reason = "calls into a C library")]

use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr::null_mut;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use ultrakv_base::DebugUnwrap as _;

use super::abi::{self, CompChannel, Gid, Qp, QpAttr, QpInitAttr, SendWr, Sge, Wc};
use super::{Adapter, Owned, Port, check, text};
use crate::bulk::rdma::device::{Endpoint, Extent, QueuePair, READS_MAX};

/// A packet without a response is sent again after 4.096 µs times two to this power, 268 ms. So a silent peer fails a read in 1.6 s.
const TIMEOUT: u8 = 16;
const RETRIES: u8 = 5;
/// A fence waits this many times for a millisecond until the device has flushed the posted reads.
const DRAIN_POLLS_MAX: u32 = 10_000;

/// Its fields are destroyed in this order.
pub(super) struct Reliable {
    queue_pair: Owned<Qp>,
    completions: Owned<c_void>,
    events: AsyncFd<RawFd>,
    channel: Owned<CompChannel>,
    adapter: Arc<Adapter>,
    port: Port,
    first_packet: u32,
    /// The reads that were posted and have no completion yet.
    outstanding: usize,
}

impl Reliable {
    pub(super) fn new(adapter: &Arc<Adapter>) -> io::Result<Self> {
        let verbs = adapter.verbs;
        let context = adapter.context.pointer;
        let port = adapter.port()?;
        let depth = u16::try_from(READS_MAX).unwrap_or(u16::MAX);
        // SAFETY: the context is open.
        let channel = unsafe { (verbs.ibv_create_comp_channel)(context) };
        let channel = Owned::new(
            "create a completion channel",
            channel,
            verbs.ibv_destroy_comp_channel,
        )?;
        // SAFETY: the channel keeps its descriptor open.
        rustix::io::ioctl_fionbio(unsafe { BorrowedFd::borrow_raw(channel.fields().fd) }, true)?;
        // SAFETY: the channel is destroyed after it.
        let events =
            unsafe { AsyncFd::register_with_interest(channel.fields().fd, Interest::READABLE) }?;
        // SAFETY: the context and the channel are valid.
        let completions =
            unsafe { (verbs.ibv_create_cq)(context, depth.into(), null_mut(), channel.pointer, 0) };
        let completions = Owned::new(
            "create a completion queue",
            completions,
            verbs.ibv_destroy_cq,
        )?;
        let mut attributes = QpInitAttr {
            qp_context: null_mut(),
            send_cq: completions.pointer,
            recv_cq: completions.pointer,
            srq: null_mut(),
            cap: [depth.into(), 1, 1, 1, 0],
            qp_type: abi::QPT_RC,
            sq_sig_all: 1,
        };
        // SAFETY: the protection domain and the completion queue are valid.
        let queue_pair = unsafe {
            (verbs.ibv_create_qp)(adapter.protection_domain.pointer, &raw mut attributes)
        };
        let queue_pair = Owned::new("create a queue pair", queue_pair, verbs.ibv_destroy_qp)?;
        // So that packets of an earlier queue pair with the same number are not taken for this one's.
        let mut random = [0; 4];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| io::Error::other("no random numbers"))?;
        Ok(Self {
            queue_pair,
            completions,
            events,
            channel,
            adapter: Arc::clone(adapter),
            port,
            first_packet: u32::from_le_bytes(random) >> 8,
            outstanding: 0,
        })
    }

    fn modify(&self, (state, mask): (u32, c_int), attributes: &mut QpAttr) -> io::Result<()> {
        attributes.qp_state = state;
        // SAFETY: the queue pair is valid, and `attributes` is a whole `ibv_qp_attr`.
        let result = unsafe {
            (self.adapter.verbs.ibv_modify_qp)(self.queue_pair.pointer, attributes, mask)
        };
        check("connect a queue pair", result)
    }

    /// Takes the completions that have arrived. The error is that of the first read that failed.
    fn take_completions(&mut self) -> io::Result<()> {
        let poll = self.adapter.context.fields().poll_cq;
        let mut found = [Wc::default(); READS_MAX];
        let capacity = c_int::try_from(READS_MAX).debug_unwrap_or(0);
        // SAFETY: the completion queue is valid, and `found` has this capacity.
        let count = unsafe { poll(self.completions.pointer, capacity, found.as_mut_ptr()) };
        let count = usize::try_from(count)
            .map_err(|_| io::Error::other("failed to poll for completions"))?;
        self.outstanding = self.outstanding.saturating_sub(count);
        let Some(failed) = found.iter().take(count).find(|it| it.status != 0) else {
            return Ok(());
        };
        // SAFETY: it accepts any number.
        let status = unsafe { (self.adapter.verbs.ibv_wc_status_str)(failed.status) };
        // SAFETY: the string is static.
        let status = unsafe { text(status) };
        Err(io::Error::other(format!("a read failed: {status}")))
    }
}

/// A device's limit on concurrent reads, as a queue pair's attribute.
fn reads_max(limit: c_int) -> u8 {
    u8::try_from(limit.clamp(1, 16)).unwrap_or(1)
}

impl QueuePair for Reliable {
    fn endpoint(&self) -> Endpoint {
        Endpoint {
            gid: self.port.gid.0,
            lid: self.port.attributes.lid,
            number: self.queue_pair.fields().qp_num,
            first_packet: self.first_packet,
            mtu: self.port.attributes.active_mtu,
            reads_max: reads_max(self.adapter.limits.max_qp_rd_atom),
        }
    }

    fn connect(&mut self, remote: Endpoint) -> io::Result<()> {
        let own = self.endpoint();
        let mut attributes = QpAttr::default();
        attributes.qp_access_flags = abi::ACCESS_REMOTE_READ;
        attributes.port_num = self.port.number;
        attributes.path_mtu = own.mtu.min(remote.mtu);
        attributes.dest_qp_num = remote.number;
        attributes.sq_psn = own.first_packet;
        attributes.rq_psn = remote.first_packet;
        attributes.max_dest_rd_atomic = own.reads_max;
        attributes.max_rd_atomic =
            reads_max(self.adapter.limits.max_qp_init_rd_atom).min(remote.reads_max);
        // Required, although only sends use it.
        attributes.min_rnr_timer = 12;
        attributes.timeout = TIMEOUT;
        attributes.retry_cnt = RETRIES;
        let path = &mut attributes.ah_attr;
        path.port_num = self.port.number;
        path.dlid = remote.lid;
        if self.port.attributes.link_layer == abi::LINK_LAYER_ETHERNET {
            path.is_global = 1;
            path.hop_limit = 64;
            path.dgid = Gid(remote.gid);
            path.sgid_index = self.port.gid_index;
            path.traffic_class = self.adapter.options.traffic_class;
        }
        let mut states = [abi::QPS_INIT, abi::QPS_RTR, abi::QPS_RTS].into_iter();
        states.try_for_each(|state| self.modify(state, &mut attributes))
    }

    fn post(&mut self, reads: &[(Extent, Extent)]) -> io::Result<()> {
        let post = self.adapter.context.fields().post_send;
        for (from, to) in reads {
            let target = Sge {
                addr: to.address,
                length: to.bytes,
                lkey: to.key,
            };
            let mut request = SendWr::default();
            let mut refused = null_mut();
            request.opcode = abi::WR_RDMA_READ;
            request.sg_list = &raw const target;
            request.num_sge = 1;
            request.remote_addr = from.address;
            request.rkey = from.key;
            // SAFETY: the request is copied. Its target is registered, and `Connection::read` owns it until a completion or a fence.
            let result =
                unsafe { post(self.queue_pair.pointer, &raw mut request, &raw mut refused) };
            check("post a read", result)?;
            self.outstanding += 1;
        }
        Ok(())
    }

    fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let verbs = self.adapter.verbs;
        let notify = self.adapter.context.fields().req_notify_cq;
        loop {
            // Before polling, so that no completion falls between the two.
            // SAFETY: the completion queue is valid.
            check("request an event", unsafe {
                notify(self.completions.pointer, 0)
            })?;
            self.take_completions()?;
            if self.outstanding == 0 {
                return Poll::Ready(Ok(()));
            }
            let mut readiness = ready!(self.events.poll_read_ready(context))?;
            let mut queue = null_mut();
            let mut unused = null_mut();
            // SAFETY: the channel is valid, and its descriptor does not block.
            while unsafe {
                (verbs.ibv_get_cq_event)(self.channel.pointer, &raw mut queue, &raw mut unused)
            } == 0
            {
                // SAFETY: the event was of this queue.
                unsafe { (verbs.ibv_ack_cq_events)(queue, 1) };
            }
            readiness.clear_ready();
        }
    }

    fn fence(mut self: Box<Self>) -> bool {
        let is_stopped = self.modify(abi::QPS_ERR, &mut QpAttr::default()).is_ok();
        for _ in 0..DRAIN_POLLS_MAX {
            // Flushed reads are errors.
            drop(self.take_completions());
            if self.outstanding == 0 || !is_stopped {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.queue_pair.destroy() && self.outstanding == 0
    }
}
