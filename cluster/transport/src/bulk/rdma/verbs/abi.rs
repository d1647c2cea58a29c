//! The part of libibverbs' binary interface that RDMA reads need, with the names of `infiniband/verbs.h`.
//!
//! Fields that are not used are padding. Structures that the library allocates are declared only as far as they are read.

#![expect(
    unsafe_code,
    reason = "functions of a C library that is loaded at run time"
)]

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::mem::{offset_of, size_of};

use libloading::Library;

pub(super) type Opaque = *mut c_void;

pub(super) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(super) const ACCESS_REMOTE_READ: c_int = 4;
pub(super) const PORT_ACTIVE: u32 = 4;
pub(super) const LINK_LAYER_ETHERNET: u8 = 2;
pub(super) const QPT_RC: u32 = 2;
pub(super) const WR_RDMA_READ: u32 = 4;

/// The states of a queue pair, each with the mask of the attributes that the step to it requires.
pub(super) const QPS_INIT: (u32, c_int) = (1, STATE | ACCESS_FLAGS | PKEY_INDEX | PORT);
pub(super) const QPS_RTR: (u32, c_int) = (
    2,
    STATE | AV | PATH_MTU | RQ_PSN | MIN_RNR_TIMER | MAX_DEST_RD_ATOMIC | DEST_QPN,
);
pub(super) const QPS_RTS: (u32, c_int) = (
    3,
    STATE | TIMEOUT | RETRY_CNT | RNR_RETRY | MAX_QP_RD_ATOMIC | SQ_PSN,
);
pub(super) const QPS_ERR: (u32, c_int) = (6, STATE);

const STATE: c_int = 1;
const ACCESS_FLAGS: c_int = 1 << 3;
const PKEY_INDEX: c_int = 1 << 4;
const PORT: c_int = 1 << 5;
const AV: c_int = 1 << 7;
const PATH_MTU: c_int = 1 << 8;
const TIMEOUT: c_int = 1 << 9;
const RETRY_CNT: c_int = 1 << 10;
const RNR_RETRY: c_int = 1 << 11;
const RQ_PSN: c_int = 1 << 12;
const MAX_QP_RD_ATOMIC: c_int = 1 << 13;
const MIN_RNR_TIMER: c_int = 1 << 15;
const SQ_PSN: c_int = 1 << 16;
const MAX_DEST_RD_ATOMIC: c_int = 1 << 17;
const DEST_QPN: c_int = 1 << 20;

/// The start of `ibv_context`. The functions on the data path are inline in the header, and call these.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Context {
    _device_and_operations: [usize; 12],
    pub(super) poll_cq: unsafe extern "C" fn(Opaque, c_int, *mut Wc) -> c_int,
    pub(super) req_notify_cq: unsafe extern "C" fn(Opaque, c_int) -> c_int,
    _operations: [usize; 12],
    pub(super) post_send: unsafe extern "C" fn(*mut Qp, *mut SendWr, *mut *mut SendWr) -> c_int,
}

#[derive(Default)]
#[repr(C, align(8))]
pub(super) struct DeviceAttr {
    _before: [u64; 18],
    pub(super) max_qp_rd_atom: c_int,
    _between: [c_int; 2],
    pub(super) max_qp_init_rd_atom: c_int,
    _limits: [u64; 8],
    _bytes: [u8; 3],
    pub(super) phys_port_cnt: u8,
}

#[derive(Default)]
#[repr(C)]
pub(super) struct PortAttr {
    pub(super) state: u32,
    _max_mtu: u32,
    pub(super) active_mtu: u32,
    pub(super) gid_tbl_len: c_int,
    _counters: [u16; 9],
    pub(super) lid: u16,
    _link: [u8; 10],
    pub(super) link_layer: u8,
    /// More than the header has, since releases append fields.
    _later: [u32; 8],
}

#[derive(Clone, Copy, Default)]
#[repr(C, align(8))]
pub(super) struct Gid(pub(super) [u8; 16]);

#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Mr {
    _before: [usize; 4],
    _handle: u32,
    pub(super) lkey: u32,
    pub(super) rkey: u32,
}

#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct CompChannel {
    _context: usize,
    pub(super) fd: c_int,
}

#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Qp {
    _before: [usize; 6],
    _handle: u32,
    pub(super) qp_num: u32,
}

#[repr(C)]
pub(super) struct QpInitAttr {
    pub(super) qp_context: Opaque,
    pub(super) send_cq: Opaque,
    pub(super) recv_cq: Opaque,
    pub(super) srq: Opaque,
    /// The most requests to send and to receive, the most extents in each of them, and the most inline bytes.
    pub(super) cap: [u32; 5],
    pub(super) qp_type: u32,
    pub(super) sq_sig_all: c_int,
}

#[derive(Default)]
#[repr(C)]
pub(super) struct AhAttr {
    pub(super) dgid: Gid,
    _flow_label: u32,
    pub(super) sgid_index: u8,
    pub(super) hop_limit: u8,
    pub(super) traffic_class: u8,
    _padding: u8,
    pub(super) dlid: u16,
    _level_path_and_rate: [u8; 3],
    pub(super) is_global: u8,
    pub(super) port_num: u8,
}

#[derive(Default)]
#[repr(C)]
pub(super) struct QpAttr {
    pub(super) qp_state: u32,
    _cur_qp_state: u32,
    pub(super) path_mtu: u32,
    _migration_and_qkey: [u32; 2],
    pub(super) rq_psn: u32,
    pub(super) sq_psn: u32,
    pub(super) dest_qp_num: u32,
    pub(super) qp_access_flags: c_int,
    _cap: [u32; 5],
    pub(super) ah_attr: AhAttr,
    _alt_ah_attr: AhAttr,
    _pkeys_and_draining: [u8; 6],
    pub(super) max_rd_atomic: u8,
    pub(super) max_dest_rd_atomic: u8,
    pub(super) min_rnr_timer: u8,
    pub(super) port_num: u8,
    pub(super) timeout: u8,
    pub(super) retry_cnt: u8,
    _rest: [u32; 3],
}

#[repr(C)]
pub(super) struct Sge {
    pub(super) addr: u64,
    pub(super) length: u32,
    pub(super) lkey: u32,
}

#[derive(Default)]
#[repr(C)]
pub(super) struct SendWr {
    _id_and_next: [u64; 2],
    pub(super) sg_list: *const Sge,
    pub(super) num_sge: c_int,
    pub(super) opcode: u32,
    _flags_and_immediate: [u32; 2],
    pub(super) remote_addr: u64,
    pub(super) rkey: u32,
    _rest: [u64; 9],
}

#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(super) struct Wc {
    _id: u64,
    pub(super) status: u32,
    _rest: [u32; 9],
}

// As a C compiler lays the header's structures out on a 64-bit machine.
const _: () = {
    assert!(offset_of!(Context, poll_cq) == 96 && offset_of!(Context, post_send) == 208);
    assert!(size_of::<DeviceAttr>() == 232 && offset_of!(DeviceAttr, phys_port_cnt) == 227);
    assert!(offset_of!(DeviceAttr, max_qp_init_rd_atom) == 156);
    assert!(offset_of!(PortAttr, lid) == 34 && offset_of!(PortAttr, link_layer) == 46);
    assert!(offset_of!(Mr, lkey) == 36 && offset_of!(Qp, qp_num) == 52);
    assert!(size_of::<QpInitAttr>() == 64 && size_of::<AhAttr>() == 32);
    assert!(size_of::<QpAttr>() == 144 && offset_of!(QpAttr, ah_attr) == 56);
    assert!(offset_of!(QpAttr, max_rd_atomic) == 126 && offset_of!(QpAttr, retry_cnt) == 131);
    assert!(size_of::<SendWr>() == 128 && offset_of!(SendWr, rkey) == 48);
    assert!(size_of::<Wc>() == 48);
};

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The library's functions.
        pub(super) struct Verbs {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: Library,
        }

        impl Verbs {
            pub(super) fn load() -> Result<Self, libloading::Error> {
                // SAFETY: the library's initialisers have no preconditions.
                let library = unsafe { Library::new("libibverbs.so.1") }?;
                Ok(Self {
                    // SAFETY: the header declares the function with this signature, and `Self` keeps the library loaded.
                    $($name: *unsafe { library.get(concat!(stringify!($name), "\0").as_bytes()) }?,)*
                    _library: library,
                })
            }
        }
    };
}

functions! {
    ibv_get_device_list(*mut c_int) -> *mut Opaque;
    ibv_free_device_list(*mut Opaque);
    ibv_get_device_name(Opaque) -> *const c_char;
    ibv_open_device(Opaque) -> *mut Context;
    ibv_close_device(*mut Context) -> c_int;
    ibv_query_device(*mut Context, *mut DeviceAttr) -> c_int;
    ibv_query_port(*mut Context, u8, *mut PortAttr) -> c_int;
    ibv_query_gid(*mut Context, u8, c_int, *mut Gid) -> c_int;
    ibv_alloc_pd(*mut Context) -> Opaque;
    ibv_dealloc_pd(Opaque) -> c_int;
    ibv_reg_mr(Opaque, Opaque, usize, c_int) -> *mut Mr;
    ibv_dereg_mr(*mut Mr) -> c_int;
    ibv_create_comp_channel(*mut Context) -> *mut CompChannel;
    ibv_destroy_comp_channel(*mut CompChannel) -> c_int;
    ibv_create_cq(*mut Context, c_int, Opaque, *mut CompChannel, c_int) -> Opaque;
    ibv_destroy_cq(Opaque) -> c_int;
    ibv_get_cq_event(*mut CompChannel, *mut Opaque, *mut Opaque) -> c_int;
    ibv_ack_cq_events(Opaque, c_uint);
    ibv_create_qp(Opaque, *mut QpInitAttr) -> *mut Qp;
    ibv_modify_qp(*mut Qp, *mut QpAttr, c_int) -> c_int;
    ibv_destroy_qp(*mut Qp) -> c_int;
    ibv_wc_status_str(u32) -> *const c_char;
}
