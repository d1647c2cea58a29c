//! A blocking client of the binary protocol, version 2, for one prompt at a time.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::fd::AsFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustls::ClientConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_wire::client::{BODY_BYTES_MAX, CACHED, Chain, HEAD_BYTES, Item, Kind, MAGIC};
use xxhash_rust::xxh3::xxh3_64;

use super::{BLOCK_TOKENS, tls};
use crate::client::one_line;
use crate::exit::{Failure, Status};

const LOOKUP_OPTIONS: &[u8] = br#"{"model":"ultrakv-bench","tokens":16}"#;
const STORE_OPTIONS: &[u8] = br#"{"model":"ultrakv-bench","tokens":16,"ttl_ms":60000}"#;
const REGION: u32 = 1;
/// The kind byte of a `BLOCK` frame of the binary protocol. Like `ERROR`, it occurs only in responses.
const BLOCK: u8 = 128;
const ERROR: u8 = 255;

pub(super) struct Options {
    pub(super) token: Option<String>,
    pub(super) timeout: Duration,
    pub(super) may_share: bool,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

#[derive(Deserialize)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) address: String,
}

#[derive(Deserialize)]
struct Hello {
    node: String,
    local: Option<String>,
    /// A node of 0.3.0 does not say, and counts as full.
    #[serde(default)]
    free: (u64, u64),
}

#[derive(Deserialize)]
struct Refusal {
    status: u16,
    code: String,
    detail: String,
    hint: String,
}

/// A synthetic prompt for the benchmark: blocks of random bytes under keys that were never used before.
pub(super) struct Prompt {
    pub(super) blocks: u32,
    block_bytes: usize,
    keys: Vec<[u8; 16]>,
    pages: Vec<u8>,
    received: Vec<u8>,
    /// Shared memory: the pages, then an equal space for loads.
    shared: File,
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

pub(super) struct Connection {
    pub(super) address: String,
    pub(super) node: String,
    stream: Box<dyn Stream>,
    /// The stream again, if it is a Unix socket, which can carry file descriptors.
    local: Option<UnixStream>,
    is_registered: bool,
    /// The bytes and the tokens that the node could take without evicting, when the connection was opened.
    free: (u64, u64),
    stored_prompts: u64,
}

fn no_memory(error: io::Error) -> Failure {
    Failure::caused("using shared memory", &error)
}

fn lost(address: &str, error: &io::Error) -> Failure {
    let failure = Failure::new(Status::Unreachable, format!("{address}: {error}"));
    failure.hint("check --url and --timeout, and that the node is running")
}

fn unexpected() -> Failure {
    Failure::new(Status::Failed, "the response is not in the binary protocol")
        .hint("give --url the node's main listener")
}

fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|_malformed| unexpected())
}

impl Prompt {
    pub(super) fn new(blocks: u32, block_bytes: u32) -> Result<Self, Failure> {
        let bytes = to_usize(blocks * block_bytes);
        let create = || {
            let file = rustix::fs::memfd_create(
                "ultrakv-bench",
                MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
            )?;
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, 2 * to_u64(bytes))?;
            rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK)?;
            Ok(File::from(file))
        };
        let mut pages = vec![0; bytes];
        fastrand::Rng::new().fill(&mut pages);
        Ok(Self {
            blocks,
            block_bytes: to_usize(block_bytes),
            keys: Vec::new(),
            received: pages.clone(),
            pages,
            shared: create().map_err(no_memory)?,
        })
    }

    /// Gives the benchmark's prompt new keys and different page contents, so that none of it is cached.
    pub(super) fn renew(&mut self) -> Result<(), Failure> {
        self.keys = Vec::from_iter((0..self.blocks).map(|_| uuid::Uuid::new_v4().into_bytes()));
        self.pages.rotate_left(1);
        self.shared.write_all_at(&self.pages, 0).map_err(no_memory)
    }
}

impl Connection {
    /// Connects to a node, through its Unix socket if that is on this machine.
    pub(super) fn open(address: &str, options: &Options) -> Result<Self, Failure> {
        let timeout = Some(options.timeout);
        let tcp = || {
            let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
            for candidate in address.to_socket_addrs()? {
                result =
                    result.or_else(|_| TcpStream::connect_timeout(&candidate, options.timeout));
            }
            let stream = result?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(timeout)?;
            stream.set_write_timeout(timeout)?;
            io::Result::<Box<dyn Stream>>::Ok(match &options.tls {
                Some(config) => Box::new(tls::wrap(stream, address, config)?),
                None => Box::new(stream),
            })
        };
        let unix = |name: &str| {
            let stream = match name.strip_prefix('@') {
                Some(name) => UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?,
                None => UnixStream::connect(name)?,
            };
            stream.set_read_timeout(timeout)?;
            stream.set_write_timeout(timeout).map(|()| stream)
        };
        let stream = tcp().map_err(|error| lost(address, &error))?;
        let (remote, name) = Self::greet(address, stream, options)?;
        if options.may_share
            && let Some(name) = name
            && let Ok(stream) = unix(&name)
            && let Ok(socket) = stream.try_clone()
            && let Ok((local, _)) = Self::greet(address, Box::new(stream), options)
            && local.node == remote.node
        {
            return Ok(Self {
                local: Some(socket),
                ..local
            });
        }
        Ok(remote)
    }

    /// Performs the handshake, and returns the connection and the name of the node's Unix socket.
    fn greet(
        address: &str,
        stream: Box<dyn Stream>,
        options: &Options,
    ) -> Result<(Self, Option<String>), Failure> {
        let mut connection = Self {
            address: one_line(address),
            node: String::new(),
            stream,
            local: None,
            is_registered: false,
            free: (0, 0),
            stored_prompts: 0,
        };
        let hello = serde_json::json!({"version": 2, "token": options.token, "free": true});
        connection.write(&Kind::Hello.frame(hello.to_string().as_bytes()))?;
        let hello: Hello = json(&connection.response()?.1)?;
        connection.node = hello.node;
        connection.free = hello.free;
        Ok((connection, hello.local))
    }

    /// The node's address, and the transport.
    pub(super) fn describe(&self) -> (String, &'static str) {
        (
            self.address.clone(),
            if self.local.is_some() {
                "shared memory"
            } else {
                "TCP"
            },
        )
    }

    /// Whether the node can take the prompt without evicting. Only a first prompt may take over half of its free memory, which
    /// engines go on filling.
    pub(super) fn has_space_for(&self, prompt: &Prompt) -> bool {
        let (free_bytes, free_tokens) = self.free;
        let by_bytes = free_bytes / to_u64(prompt.pages.len());
        let by_tokens = free_tokens / u64::from(prompt.blocks * BLOCK_TOKENS);
        self.stored_prompts < by_bytes.min(by_tokens).div_ceil(2)
    }

    /// Shares the prompt's memory with a local node, once.
    pub(super) fn register(&mut self, prompt: &Prompt) -> Result<(), Failure> {
        let Some(socket) = self.local.as_ref().filter(|_| !self.is_registered) else {
            return Ok(());
        };
        self.is_registered = true;
        let files = [prompt.shared.as_fd()];
        let frame = Kind::Register.frame(&REGION.to_le_bytes());
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        let sent = rustix::net::sendmsg(
            socket,
            &[IoSlice::new(&frame)],
            &mut control,
            SendFlags::NOSIGNAL,
        );
        sent.map_err(|error| lost(&self.address, &error.into()))?;
        self.response().map(drop)
    }

    /// The number of cached blocks, and the node that has or should get the first block.
    pub(super) fn locate(&mut self, prompt: &Prompt) -> Result<(u32, Member), Failure> {
        self.request(Kind::Locate, prompt, 0)?;
        let body = self.response()?.1;
        let parse = || {
            let (count, rest) = body.get(size_of::<u64>()..)?.split_first_chunk()?;
            let (placements, members) =
                rest.split_at_checked(2 * usize::try_from(u32::from_le_bytes(*count)).ok()?)?;
            let placements = placements
                .as_chunks()
                .0
                .iter()
                .map(|it| u16::from_le_bytes(*it));
            let first = usize::from(placements.clone().next()? & !CACHED);
            let cached = u32::try_from(placements.filter(|it| it & CACHED != 0).count()).ok()?;
            Some((
                cached,
                json::<Vec<Member>>(members).ok()?.into_iter().nth(first)?,
            ))
        };
        parse().ok_or_else(unexpected)
    }

    /// Stores the prompt, and returns the number of blocks that were stored.
    pub(super) fn store(&mut self, prompt: &Prompt) -> Result<u32, Failure> {
        self.stored_prompts += 1;
        let mut sent = self.request(Kind::Store, prompt, prompt.blocks);
        if !self.local.is_some() {
            for page in prompt.pages.chunks(prompt.block_bytes) {
                sent = sent
                    .and_then(|()| self.write(page))
                    .and_then(|()| self.write(&xxh3_64(page).to_le_bytes()));
            }
        }
        // A refusal closes the connection, and explains the failed write.
        let outcomes = self.response()?.1;
        sent.map(|()| outcomes.iter().map(|it| u32::from(*it == 0)).sum())
    }

    /// Loads the first `count` blocks, and returns how many were loaded.
    pub(super) fn load(&mut self, prompt: &mut Prompt, count: u32) -> Result<u32, Failure> {
        if count == 0 {
            return Ok(0);
        }
        self.request(Kind::Load, prompt, count)?;
        let mut pages = prompt.received.chunks_mut(prompt.block_bytes);
        let mut loaded = 0;
        while self.response()?.0 == BLOCK {
            let page = pages.next().ok_or_else(unexpected)?;
            if !self.local.is_some() {
                self.read(page)?;
                // Engines pay for a checksum here. `verify` compares the bytes themselves.
                std::hint::black_box(xxh3_64(page));
            }
            loaded += 1;
        }
        Ok(loaded)
    }

    /// Compares the blocks of the last load with those that were stored.
    pub(super) fn verify(&self, prompt: &mut Prompt, count: u32) -> Result<(), Failure> {
        if self.local.is_some() {
            let start = to_u64(prompt.pages.len());
            prompt
                .shared
                .read_exact_at(&mut prompt.received, start)
                .map_err(no_memory)?;
        }
        let pairs = prompt
            .pages
            .chunks(prompt.block_bytes)
            .zip(prompt.received.chunks(prompt.block_bytes));
        if (0..count)
            .zip(pairs)
            .all(|(_, (stored, loaded))| stored == loaded)
        {
            return Ok(());
        }
        let message = format!(
            "{}: a loaded block differs from the stored one",
            self.address
        );
        Err(Failure::new(Status::Failed, message).code("bench_mismatch"))
    }

    /// Sends a request about the prompt's first `count` blocks.
    fn request(&mut self, kind: Kind, prompt: &Prompt, count: u32) -> Result<(), Failure> {
        let length = to_u64(prompt.block_bytes);
        let is_store = kind == Kind::Store;
        let start = if is_store {
            0
        } else {
            to_u64(prompt.pages.len())
        };
        let item = |index| Item {
            index,
            region: if self.local.is_some() { REGION } else { 0 },
            offset: if self.local.is_some() {
                start + u64::from(index) * length
            } else {
                0
            },
            length,
        };
        let chain = Chain {
            options: if is_store {
                STORE_OPTIONS
            } else {
                LOOKUP_OPTIONS
            },
            keys: prompt.keys.iter().map(|key| key.as_slice()).collect(),
            items: (0..count).map(item).collect(),
        };
        // Version 2 has a handle and a count after the options; zeros mean none.
        let mut body = chain.encode(kind);
        let at = size_of::<u32>() + chain.options.len();
        body.splice(at..at, [0; size_of::<u64>() + size_of::<u32>()]);
        self.write(&kind.frame(&body))
    }

    /// The kind and the body of the next frame, unless that is an error.
    fn response(&mut self) -> Result<(u8, Vec<u8>), Failure> {
        let mut head = [0; HEAD_BYTES];
        self.read(&mut head)?;
        let [MAGIC, kind, 0, 0, length @ ..] = head else {
            return Err(unexpected());
        };
        let length = usize::try_from(u32::from_le_bytes(length)).ok();
        let mut body = vec![
            0;
            length
                .filter(|it| *it <= BODY_BYTES_MAX)
                .ok_or_else(unexpected)?
        ];
        self.read(&mut body)?;
        if kind != ERROR {
            return Ok((kind, body));
        }
        let refusal: Refusal = json(&body)?;
        let status = match refusal.status {
            401 | 403 => Status::Unauthorized,
            _ => Status::Failed,
        };
        let failure = Failure::new(status, one_line(&refusal.detail));
        Err(failure
            .code(&one_line(&refusal.code))
            .hint(one_line(&refusal.hint)))
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), Failure> {
        self.stream
            .read_exact(bytes)
            .map_err(|error| lost(&self.address, &error))
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.stream
            .write_all(bytes)
            .map_err(|error| lost(&self.address, &error))
    }
}
