//! Frames of the binary protocol between inference engines and nodes. `docs/reference/binary-protocol.md` is the specification.
//!
//! Parsing borrows from the frame and checks every count against the bytes that are there, so a frame cannot cost more
//! memory than its own length.

mod gpu_step;

use bytes::{Buf as _, BufMut as _};
use thiserror::Error;
use ultrakv_base::to_usize;

pub use self::gpu_step::{GPU_PAGES_VERSION, GpuStep};

/// The first version of the binary client protocol, which every build supports.
pub const VERSION: u32 = 1;
/// The latest version of the binary client protocol that this build supports.
pub const VERSION_MAX: u32 = 2;
/// The first byte of every frame. No HTTP request and no TLS record begins with it.
pub const MAGIC: u8 = 0xB5;
/// The binary client protocol's name in a TLS handshake.
pub const ALPN: &[u8] = b"ultrakv/1";
/// Bytes of a frame before its body.
pub const HEAD_BYTES: usize = 8;
/// The longest body of a frame.
pub const BODY_BYTES_MAX: usize = 16 << 20;
/// The longest `HELLO`, and the longest options of a chain.
pub const JSON_BYTES_MAX: usize = 16 << 10;
/// The most keys in a chain.
pub const KEYS_MAX: usize = 65_536;
/// The maximum length of a client's block key, in bytes.
pub const KEY_BYTES_MAX: usize = 512;
/// The flag in a block's placement, as a `LOCATE` response gives it, that marks the block as cached.
pub const CACHED: u16 = 1 << 15;

/// The most tensors, and the most allocations, of one set of GPU pages.
pub const GPU_TENSORS_MAX: usize = 512;

const ITEM_BYTES: usize = 24;
/// The longest `REGISTER` request. It fits the largest set of GPU pages.
const REGISTER_BYTES_MAX: usize = 64 << 10;
/// The longest `REPORT` request. It fits the counts of a thousand services.
const REPORT_BYTES_MAX: usize = 256 << 10;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The client's frame that opens a connection.
    Hello,
    /// A client's request to register shared memory or GPU pages.
    Register,
    /// A client's request to end a registration of shared memory or GPU pages.
    Unregister,
    /// A client's request to look up the locations of a chain's blocks.
    Locate,
    /// A client's request to read blocks.
    Load,
    /// A client's request to write blocks.
    Store,
    /// A client's hint that a chain will be used soon.
    Expect,
    /// An engine's report about itself.
    Report,
    /// One block of the response to a load.
    Block,
    /// The node's refusal of a request.
    Error,
}

impl Kind {
    /// The kinds that clients send.
    pub const REQUESTS: [Self; 8] = [
        Self::Hello,
        Self::Register,
        Self::Unregister,
        Self::Locate,
        Self::Load,
        Self::Store,
        Self::Expect,
        Self::Report,
    ];

    const fn row(self) -> (u8, &'static str) {
        match self {
            Self::Hello => (1, "hello"),
            Self::Register => (2, "register"),
            Self::Unregister => (3, "unregister"),
            Self::Locate => (4, "locate"),
            Self::Load => (5, "load"),
            Self::Store => (6, "store"),
            Self::Expect => (7, "expect"),
            Self::Report => (8, "report"),
            Self::Block => (128, "block"),
            Self::Error => (255, "error"),
        }
    }

    /// The request kind's name in logs and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().1
    }

    /// The frame of this kind around `body`.
    #[must_use]
    pub fn frame(self, body: &[u8]) -> Vec<u8> {
        let mut frame = Vec::with_capacity(HEAD_BYTES + body.len());
        frame.put_slice(&[MAGIC, self.row().0, 0, 0]);
        put_count(&mut frame, body.len());
        frame.put_slice(body);
        frame
    }
}

/// Why a request cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Malformed {
    /// The frame's head has the wrong magic byte, reserved bytes that are not zero, or a kind that is no request.
    #[error("the frame does not start with a version {VERSION} request header")]
    Head,
    /// The request's body or its JSON is too long.
    #[error("the frame or its JSON is longer than {0} bytes")]
    TooLong(usize),
    /// The request's counts and lengths do not add up to its body.
    #[error("the counts and lengths in the frame do not add up to its body")]
    Length,
    /// The request's chain has no key, or too many.
    #[error("a chain must have 1 to {KEYS_MAX} keys")]
    KeyCount,
    /// The request has a key that is empty or too long.
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes")]
    KeyLength,
    /// The request's blocks to load or store are out of order or beyond the chain, or one has an offset without a region.
    #[error(
        "items must select keys of the chain in increasing order, and may have an offset only with a region"
    )]
    Item,
    /// The GPU pages to register have a count or a size out of range.
    #[error(
        "GPU pages need a region number, at least one page, 1 to {GPU_TENSORS_MAX} handles and tensors, and 1 <= page_bytes <= page_stride"
    )]
    GpuPages,
    /// A step of the registration of GPU pages has an unknown version or number.
    #[error("this node knows steps 1 to 4 of version {GPU_PAGES_VERSION} of GPU pages")]
    GpuStep,
}

impl From<bytes::TryGetError> for Malformed {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Length
    }
}

/// The kind of a request and the length of its body.
///
/// # Errors
/// For a head that no client sends, and for a body beyond the limit.
pub fn parse_head(head: [u8; HEAD_BYTES]) -> Result<(Kind, usize), Malformed> {
    let [MAGIC, number, 0, 0, length @ ..] = head else {
        return Err(Malformed::Head);
    };
    let mut requests = Kind::REQUESTS.into_iter();
    let kind = requests.find(|kind| kind.row().0 == number);
    let kind = kind.ok_or(Malformed::Head)?;
    let length_max = match kind {
        Kind::Hello | Kind::Unregister => JSON_BYTES_MAX,
        Kind::Register => REGISTER_BYTES_MAX,
        Kind::Report => REPORT_BYTES_MAX,
        _ => BODY_BYTES_MAX,
    };
    match count(&mut length.as_slice())? {
        length if length <= length_max => Ok((kind, length)),
        _ => Err(Malformed::TooLong(length_max)),
    }
}

/// The body of `LOCATE`, `LOAD`, `STORE` and `EXPECT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain<'a> {
    /// The namespace and the request's options, as JSON.
    pub options: &'a [u8],
    /// The client's keys of the chain's blocks, from block 0.
    pub keys: Vec<&'a [u8]>,
    /// The blocks to load or store; none for the other kinds.
    pub items: Vec<Item>,
}

/// In version 2, the keys before those of a [`Chain`], which the node has resolved earlier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prefix {
    /// The node's number for a chain that it resolved earlier and that this request continues; 0 for none.
    pub handle: u64,
    /// How many leading keys of the earlier chain precede the request's own.
    pub kept: usize,
}

/// One block to load or store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Item {
    /// The block's position in the chain.
    pub index: u32,
    /// The registered memory region that has the block's bytes; 0 if they travel on the socket.
    pub region: u32,
    /// The offset in the region at which the block's bytes begin.
    pub offset: u64,
    /// The block's length or, for a load, the size of the buffer for it.
    pub length: u64,
}

impl<'a> Chain<'a> {
    /// Parses the body of a version 1 request of this kind.
    ///
    /// # Errors
    /// For anything that [`Chain::encode`] cannot have written within the limits.
    pub fn parse(kind: Kind, body: &'a [u8]) -> Result<Self, Malformed> {
        Self::parse_version(VERSION, kind, body).map(|(_, chain)| chain)
    }

    /// Parses the body of a request of this version and kind. The items count their positions from the start of the prefix.
    ///
    /// # Errors
    /// For anything that breaks the format or its limits.
    pub fn parse_version(
        version: u32,
        kind: Kind,
        mut body: &'a [u8],
    ) -> Result<(Prefix, Self), Malformed> {
        let body = &mut body;
        let options_bytes = count(body)?;
        if options_bytes > JSON_BYTES_MAX {
            return Err(Malformed::TooLong(JSON_BYTES_MAX));
        }
        let options = take(body, options_bytes)?;
        let mut prefix = Prefix::default();
        if version > VERSION {
            prefix.handle = body.try_get_u64_le()?;
            prefix.kept = count(body)?;
        }
        let key_count = count(body)?;
        let length = key_count.saturating_add(prefix.kept);
        if !(1..=KEYS_MAX).contains(&length) {
            return Err(Malformed::KeyCount);
        }
        let mut lengths = take(body, 2 * key_count)?;
        let mut keys = Vec::with_capacity(key_count);
        while let Ok(length) = lengths.try_get_u16_le().map(usize::from) {
            if !(1..=KEY_BYTES_MAX).contains(&length) {
                return Err(Malformed::KeyLength);
            }
            keys.push(take(body, length)?);
        }
        let item_count = if has_items(kind) { count(body)? } else { 0 };
        if item_count.checked_mul(ITEM_BYTES) != Some(body.len()) {
            return Err(Malformed::Length);
        }
        let mut items: Vec<Item> = Vec::with_capacity(item_count.min(length));
        while !body.is_empty() {
            let item = Item {
                index: body.try_get_u32_le()?,
                region: body.try_get_u32_le()?,
                offset: body.try_get_u64_le()?,
                length: body.try_get_u64_le()?,
            };
            if item.position() >= length
                || items.last().is_some_and(|last| last.index >= item.index)
                || item.region == 0 && item.offset != 0
            {
                return Err(Malformed::Item);
            }
            items.push(item);
        }
        Ok((
            prefix,
            Self {
                options,
                keys,
                items,
            },
        ))
    }

    /// The body of a version 1 request of this kind.
    #[must_use]
    pub fn encode(&self, kind: Kind) -> Vec<u8> {
        let mut body = Vec::new();
        put_count(&mut body, self.options.len());
        body.put_slice(self.options);
        put_count(&mut body, self.keys.len());
        for key in &self.keys {
            body.put_u16_le(u16::try_from(key.len()).unwrap_or(u16::MAX));
        }
        self.keys.iter().for_each(|key| body.put_slice(key));
        if has_items(kind) {
            put_count(&mut body, self.items.len());
            for item in &self.items {
                body.put_u32_le(item.index);
                body.put_u32_le(item.region);
                body.put_u64_le(item.offset);
                body.put_u64_le(item.length);
            }
        }
        body
    }
}

impl Item {
    /// The item's index as a `usize`.
    #[must_use]
    pub fn position(&self) -> usize {
        to_usize(self.index)
    }
}

/// The region number that is the body of `REGISTER` and `UNREGISTER`.
///
/// # Errors
/// For a body of another length.
pub fn parse_region(body: &[u8]) -> Result<u32, Malformed> {
    let number = body.try_into().map_err(|_| Malformed::Length)?;
    Ok(u32::from_le_bytes(number))
}

/// The long form of `REGISTER`: an engine's K/V pages in GPU memory. A block is one page of every tensor, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuPages {
    /// The region number that the client chose for these pages.
    pub region: u32,
    /// The GPU's UUID.
    pub gpu: [u8; 16],
    /// The number of K/V pages in each GPU tensor.
    pub page_count: u32,
    /// The CUDA IPC handle of each allocation.
    pub handles: Vec<[u8; 64]>,
    /// The GPU tensors that hold the pages.
    pub tensors: Vec<GpuTensor>,
}

/// One tensor of an engine's K/V pages: pages at a constant distance in one GPU allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuTensor {
    /// The index of the allocation's handle; not checked.
    pub handle: usize,
    /// The offset of page 0 in the allocation.
    pub offset: u64,
    /// The length of one of the tensor's pages, in bytes.
    pub page_bytes: u64,
    /// The distance in bytes from the start of one page to that of the next.
    pub page_stride: u64,
}

impl GpuPages {
    /// Parses the body of a `REGISTER` that is longer than a region number.
    ///
    /// # Errors
    /// For counts or sizes out of range, and for a body of another length.
    pub fn parse(mut body: &[u8]) -> Result<Self, Malformed> {
        let body = &mut body;
        let region = body.try_get_u32_le()?;
        let gpu = array(body)?;
        let page_count = body.try_get_u32_le()?;
        let handle_count = count(body)?;
        let tensor_count = count(body)?;
        let counts = 1..=GPU_TENSORS_MAX;
        if region == 0
            || page_count == 0
            || !counts.contains(&handle_count)
            || !counts.contains(&tensor_count)
        {
            return Err(Malformed::GpuPages);
        }
        let mut handles = Vec::new();
        for _ in 0..handle_count {
            handles.push(array(body)?);
        }
        let tensors = parse_tensors(body, tensor_count)?;
        Ok(Self {
            region,
            gpu,
            page_count,
            handles,
            tensors,
        })
    }
}

/// Parses the tensors with which a body ends.
fn parse_tensors(body: &mut &[u8], tensor_count: usize) -> Result<Vec<GpuTensor>, Malformed> {
    let mut tensors = Vec::new();
    for _ in 0..tensor_count {
        let tensor = GpuTensor {
            handle: count(body)?,
            offset: body.try_get_u64_le()?,
            page_bytes: body.try_get_u64_le()?,
            page_stride: body.try_get_u64_le()?,
        };
        if !(1..=tensor.page_stride).contains(&tensor.page_bytes) {
            return Err(Malformed::GpuPages);
        }
        tensors.push(tensor);
    }
    if !body.is_empty() {
        return Err(Malformed::Length);
    }
    Ok(tensors)
}

fn array<const N: usize>(body: &mut &[u8]) -> Result<[u8; N], Malformed> {
    take(body, N)?.try_into().map_err(|_| Malformed::Length)
}

const fn has_items(kind: Kind) -> bool {
    matches!(kind, Kind::Load | Kind::Store)
}

fn count(body: &mut &[u8]) -> Result<usize, Malformed> {
    Ok(to_usize(body.try_get_u32_le()?))
}

fn put_count(body: &mut Vec<u8>, count: usize) {
    body.put_u32_le(u32::try_from(count).unwrap_or(u32::MAX));
}

fn take<'a>(body: &mut &'a [u8], length: usize) -> Result<&'a [u8], Malformed> {
    body.split_off(..length).ok_or(Malformed::Length)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 1 as clients send it. These bytes must parse in every later release.
    const GOLDEN: &[u8] = include_bytes!("client-v1-load.bin");

    fn load() -> Chain<'static> {
        let item = |index, region, offset| Item {
            index,
            region,
            offset,
            length: 4_096,
        };
        Chain {
            options: br#"{"model":"m"}"#,
            keys: vec![b"a", b"bc", b"def"],
            items: vec![item(1, 0, 0), item(2, 7, 8_192)],
        }
    }

    #[test]
    fn reads_and_writes_the_golden_frame() {
        let (head, body) = GOLDEN.split_first_chunk().unwrap();
        assert_eq!(parse_head(*head), Ok((Kind::Load, body.len())));
        assert_eq!(Chain::parse(Kind::Load, body), Ok(load()));
        assert_eq!(Kind::Load.frame(&load().encode(Kind::Load)), GOLDEN);
    }

    #[test]
    fn reads_the_golden_frame_of_version_2() {
        let (head, body) = include_bytes!("client-v2-load.bin")
            .split_first_chunk()
            .unwrap();
        assert_eq!(parse_head(*head), Ok((Kind::Load, body.len())));
        let prefix = Prefix {
            handle: 0x0102_0304_0506_0708,
            kept: 2,
        };
        let chain = Chain {
            keys: vec![b"def"],
            ..load()
        };
        assert_eq!(
            Chain::parse_version(2, Kind::Load, body),
            Ok((prefix, chain))
        );
        for length in 0..body.len() {
            assert!(Chain::parse_version(2, Kind::Load, &body[..length]).is_err());
        }
    }

    #[test]
    fn refuses_a_body_that_is_cut_or_too_long() {
        let mut body = load().encode(Kind::Load);
        for length in 0..body.len() {
            assert_eq!(
                Chain::parse(Kind::Load, &body[..length]),
                Err(Malformed::Length)
            );
        }
        body.push(0);
        assert_eq!(Chain::parse(Kind::Load, &body), Err(Malformed::Length));
    }

    #[test]
    fn holds_chains_to_their_limits() {
        let check = |change: fn(&mut Chain<'static>), expected| {
            let mut chain = load();
            change(&mut chain);
            let body = chain.encode(Kind::Store);
            assert_eq!(Chain::parse(Kind::Store, &body).err(), expected);
        };
        check(|chain| chain.keys = vec![b"k"; KEYS_MAX], None);
        check(
            |chain| chain.keys = vec![b"k"; KEYS_MAX + 1],
            Some(Malformed::KeyCount),
        );
        check(|chain| chain.keys.clear(), Some(Malformed::KeyCount));
        check(|chain| chain.keys[0] = &[0; KEY_BYTES_MAX], None);
        check(
            |chain| chain.keys[0] = &[0; KEY_BYTES_MAX + 1],
            Some(Malformed::KeyLength),
        );
        check(|chain| chain.keys[0] = b"", Some(Malformed::KeyLength));
        check(|chain| chain.items[1].index = 3, Some(Malformed::Item));
        check(|chain| chain.items[1].index = 1, Some(Malformed::Item));
        check(|chain| chain.items[0].offset = 1, Some(Malformed::Item));
    }

    #[test]
    fn refuses_foreign_heads_and_long_bodies() {
        assert_eq!(parse_head(*b"GET / HT"), Err(Malformed::Head));
        assert_eq!(
            parse_head([MAGIC, 128, 0, 0, 0, 0, 0, 0]),
            Err(Malformed::Head)
        );
        assert_eq!(
            parse_head([MAGIC, 4, 1, 0, 0, 0, 0, 0]),
            Err(Malformed::Head)
        );
        let long = |number| parse_head([MAGIC, number, 0, 0, 1, 0, 0, 1]);
        assert_eq!(long(1), Err(Malformed::TooLong(JSON_BYTES_MAX)));
        assert_eq!(long(4), Err(Malformed::TooLong(BODY_BYTES_MAX)));
    }
}
