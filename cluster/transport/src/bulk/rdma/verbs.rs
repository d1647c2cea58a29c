//! InfiniBand and RoCE devices, through libibverbs.

#![expect(unsafe_code, reason = "calls into a C library")]

mod abi;
mod queue_pair;

use std::ffi::{CStr, c_char, c_int};
use std::io;
use std::net::Ipv6Addr;
use std::ops::Range;
use std::ptr;
use std::sync::{Arc, LazyLock};

use self::abi::{Context, DeviceAttr, Gid, Opaque, PortAttr, Verbs};
use super::RdmaOptions;
use super::device::{Device, QueuePair, Registration};

/// It is never unloaded, because the drivers that it loads refer to it.
static LIBRARY: LazyLock<Result<Verbs, String>> = LazyLock::new(|| {
    Verbs::load().map_err(|error| {
        let cause =
            std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
        format!("libibverbs cannot be loaded ({cause}); install libibverbs1 and ibverbs-providers")
    })
});

/// An object that the library has created. Dropping this destroys it.
struct Owned<T> {
    pointer: *mut T,
    destroy: unsafe extern "C" fn(*mut T) -> c_int,
}

// SAFETY: the library's functions may be called on any thread, also at the same time.
unsafe impl<T> Send for Owned<T> {}
// SAFETY: as above.
unsafe impl<T> Sync for Owned<T> {}

impl<T> Owned<T> {
    /// Takes the result of the library's function for `action`, which is null if that has failed.
    fn new(
        action: &str,
        pointer: *mut T,
        destroy: unsafe extern "C" fn(*mut T) -> c_int,
    ) -> io::Result<Self> {
        if pointer.is_null() {
            Err(failed(action, &io::Error::last_os_error()))
        } else {
            Ok(Self { pointer, destroy })
        }
    }

    /// Destroys the object, and returns whether the library has done so.
    fn destroy(&mut self) -> bool {
        let pointer = std::mem::take(&mut self.pointer);
        // SAFETY: the object is valid, and is not used again. Its owner destroys the objects that depend on it first.
        pointer.is_null() || unsafe { (self.destroy)(pointer) } == 0
    }
}

impl<T: Copy> Owned<T> {
    fn fields(&self) -> T {
        // SAFETY: the object is valid and starts with a `T`, whose fields the library does not change.
        unsafe { self.pointer.read() }
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        self.destroy();
    }
}

fn failed(action: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("failed to {action}: {error}"))
}

/// Converts the result of a function that returns an error number, or -1.
fn check(action: &str, result: c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        1.. => Err(failed(action, &io::Error::from_raw_os_error(result))),
        _ => Err(failed(action, &io::Error::last_os_error())),
    }
}

/// Copies a string that the library has returned.
///
/// # Safety
/// It must be valid and end with a zero.
unsafe fn text(string: *const c_char) -> String {
    // SAFETY: the caller's.
    let string = unsafe { CStr::from_ptr(string) };
    string.to_string_lossy().into_owned()
}

/// An open device. Its fields are destroyed in this order.
struct Adapter {
    verbs: &'static Verbs,
    name: String,
    options: RdmaOptions,
    limits: DeviceAttr,
    protection_domain: Owned<std::ffi::c_void>,
    context: Owned<Context>,
}

/// An active port, and the address that is used on it.
struct Port {
    number: u8,
    attributes: PortAttr,
    gid_index: u8,
    gid: Gid,
}

/// Opens the devices that the options name, or else all that have an active port.
pub(super) fn open(options: &RdmaOptions) -> Result<Vec<Arc<dyn Device>>, String> {
    let verbs = LIBRARY.as_ref().map_err(String::clone)?;
    let mut count = 0;
    // SAFETY: it writes only the count.
    let list = unsafe { (verbs.ibv_get_device_list)(&raw mut count) };
    let mut opened = Vec::<Arc<dyn Device>>::new();
    let mut problems = Vec::new();
    let mut missing = options.devices.clone();
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the list has `count` devices.
        let device = unsafe { list.wrapping_add(index).read() };
        // SAFETY: the device is valid until the list is freed.
        let name = unsafe { (verbs.ibv_get_device_name)(device) };
        // SAFETY: so is its name.
        let name = unsafe { text(name) };
        let is_named = options.devices.contains(&name);
        missing.retain(|it| *it != name);
        if is_named || options.devices.is_empty() {
            // A named device is kept while its port is down, and used when that comes up.
            let usable = |it: Adapter| {
                if is_named {
                    Ok(it)
                } else {
                    it.port().map(|_| it)
                }
            };
            match Adapter::open(verbs, device, &name, options).and_then(usable) {
                Ok(adapter) => opened.push(Arc::new(Arc::new(adapter))),
                Err(error) => problems.push(format!("{name}: {error}")),
            }
        }
    }
    if !list.is_null() {
        // SAFETY: the devices that were opened outlive the list, and the others are not used again.
        unsafe { (verbs.ibv_free_device_list)(list) };
    }
    problems.extend(
        missing
            .iter()
            .map(|name| format!("there is no device {name}")),
    );
    match opened.len() {
        1.. if problems.is_empty() || options.devices.is_empty() => Ok(opened),
        _ if problems.is_empty() => Err("this machine or container has no RDMA device".to_owned()),
        _ => Err(problems.join("; ")),
    }
}

impl Adapter {
    fn open(
        verbs: &'static Verbs,
        device: Opaque,
        name: &str,
        options: &RdmaOptions,
    ) -> io::Result<Self> {
        // SAFETY: the device is from a list that is not freed yet.
        let context = unsafe { (verbs.ibv_open_device)(device) };
        let context = Owned::new("open the device", context, verbs.ibv_close_device)?;
        // SAFETY: the context is open.
        let domain = unsafe { (verbs.ibv_alloc_pd)(context.pointer) };
        let protection_domain =
            Owned::new("create a protection domain", domain, verbs.ibv_dealloc_pd)?;
        let mut limits = DeviceAttr::default();
        // SAFETY: the context is open, and `limits` has the size that is written.
        let result = unsafe { (verbs.ibv_query_device)(context.pointer, &raw mut limits) };
        check("query the device", result)?;
        Ok(Self {
            verbs,
            name: name.to_owned(),
            options: options.clone(),
            limits,
            protection_domain,
            context,
        })
    }

    /// Returns the first active port. Its state and addresses can change at any time.
    fn port(&self) -> io::Result<Port> {
        for number in 1..=self.limits.phys_port_cnt {
            let context = self.context.pointer;
            let mut attributes = PortAttr::default();
            // SAFETY: the context is open, and `attributes` has at least the size that is written.
            let result =
                unsafe { (self.verbs.ibv_query_port)(context, number, &raw mut attributes) };
            check("query a port", result)?;
            if attributes.state == abi::PORT_ACTIVE {
                let default = || self.default_gid_index(number, &attributes);
                let gid_index = self.options.gid_index.unwrap_or_else(default);
                let empty = || io::Error::other(format!("port {number} has no GID {gid_index}"));
                return Ok(Port {
                    gid: self.gid(number, gid_index).ok_or_else(empty)?,
                    number,
                    attributes,
                    gid_index,
                });
            }
        }
        Err(io::Error::other("no port is active"))
    }

    fn gid(&self, port: u8, index: u8) -> Option<Gid> {
        let context = self.context.pointer;
        let mut gid = Gid::default();
        // SAFETY: the context is open, and `gid` has the size that is written.
        let result =
            unsafe { (self.verbs.ibv_query_gid)(context, port, index.into(), &raw mut gid) };
        (result == 0 && gid.0 != [0; 16]).then_some(gid)
    }

    /// Prefers RoCE v2, which routers pass, with an IPv4 address and then any other that is not link-local.
    fn default_gid_index(&self, port: u8, attributes: &PortAttr) -> u8 {
        let count = u8::try_from(attributes.gid_tbl_len).unwrap_or(u8::MAX);
        let ranked = (0..count).filter_map(|index| {
            let address = Ipv6Addr::from(self.gid(port, index)?.0);
            let kind = self.attribute(&format!("ports/{port}/gid_attrs/types/{index}"));
            let is_ipv6 = address.to_ipv4_mapped().is_none();
            Some((
                kind != "RoCE v2",
                is_ipv6,
                address.is_unicast_link_local(),
                index,
            ))
        });
        ranked.min().map_or(0, |(.., index)| index)
    }

    /// Reads one of the device's files in sysfs; empty if there is none.
    fn attribute(&self, path: &str) -> String {
        let text = std::fs::read_to_string(format!("/sys/class/infiniband/{}/{path}", self.name));
        text.unwrap_or_default().trim().to_owned()
    }
}

impl Device for Arc<Adapter> {
    fn name(&self) -> &str {
        &self.name
    }

    fn describe(&self) -> String {
        let describe = |port: Port| {
            let of_port = |name: &str| self.attribute(&format!("ports/{}/{name}", port.number));
            format!(
                "port {}, {}, {}, MTU {}, GID {} ({}, {})",
                port.number,
                of_port("link_layer"),
                of_port("rate"),
                128_u32 << port.attributes.active_mtu.min(5),
                port.gid_index,
                Ipv6Addr::from(port.gid.0),
                of_port(&format!("gid_attrs/types/{}", port.gid_index)),
            )
        };
        self.port().map_or_else(|error| error.to_string(), describe)
    }

    fn register(&self, addresses: Range<usize>) -> io::Result<Registration> {
        let domain = &self.protection_domain;
        let access = abi::ACCESS_LOCAL_WRITE | abi::ACCESS_REMOTE_READ;
        let start = ptr::with_exposed_provenance_mut(addresses.start);
        // SAFETY: the protection domain is valid, and the kernel checks the addresses.
        let region =
            unsafe { (self.verbs.ibv_reg_mr)(domain.pointer, start, addresses.len(), access) };
        let action = "register memory, which `ulimit -l` limits";
        let region = Owned::new(action, region, self.verbs.ibv_dereg_mr)?;
        Ok(Registration {
            local_key: region.fields().lkey,
            remote_key: region.fields().rkey,
            _handle: Box::new((region, Self::clone(self))),
        })
    }

    fn queue_pair(&self) -> io::Result<Box<dyn QueuePair>> {
        Ok(Box::new(queue_pair::Reliable::new(self)?))
    }
}
