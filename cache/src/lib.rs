//! The sans-I/O cache core of UltraKV: keys, index, prefix forest, eviction policies, arenas and leases. It uses no I/O, clock,
//! threads or unseeded randomness, as its dependencies show, so every run can be replayed from its inputs.
//!
//! A [`Shard`] is one device's part of the cache: a state machine that an actor drives. It never touches a payload. It decides
//! which *pages* hold a payload and who may read them; the actor owns the memory behind the pages.
//!
//! ```text
//!                     Event, Now                                      Effects, in order
//!   actor ───────────────────────────▶ Shard::handle ───────────────────────────────▶ actor
//!                                            │
//!        ┌─────────────┬─────────────┬───────┴─────┬──────────────┬───────────────┐
//!     forest        policy        record         region        lease          entry
//!   present        eviction     header, pages   arenas:      leased pages   small values
//!   blocks and     order        expiry, pin     pages used,  and their      with versions
//!   their parents               of each block   resident     expiry
//!        └──────── one number per block: BlockId ──┘
//! ```
//!
//! # Map
//! | Module | Contents |
//! |---|---|
//! | [`key`] | key derivation, domains and slots |
//! | [`layout`], [`block`] | tensor layouts, block headers and checksums |
//! | [`codec`] | compression and quantization, and the attention error that they cause |
//! | [`event`], [`effect`], [`budget`], [`time`] | a shard's interface |
//! | [`forest`] | present blocks, parent links, longest-prefix matching |
//! | [`policy`] | eviction policies, one file each |
//! | [`prefetch`] | the choice of blocks to fetch before they are requested |
//! | [`arena`] | used, resident and absent pages of one region |
//! | [`entry`] | storage for the small values that slot replicas write |
//! | `record`, `region`, `lease`, `reservation` | one independent table each |
//! | [`near`] | CPU cache prefetch hints |
//! | [`shard`] | the state machine that applies an event to all of the above |
//!
//! # Invariants
//! 1. **used ≤ budget** in bytes, tokens, blocks, entry bytes and pinned bytes after every event, and used plus resident-free
//!    pages ≤ the byte budget. This is asserted in release builds too.
//! 2. **A page belongs to one block or one reservation at a time**, until its last lease ends and its writer is done, even if the
//!    block is evicted, removed, purged or expires in the meantime.
//! 3. **A block that is found was committed under that key**, in a domain that is not purged, and has not expired. An entry holds
//!    the value last written; only cached entries can be evicted.
//! 4. **Every ticket gets exactly one response**, whatever the event.
//! 5. **Evicted blocks are leaves** without a lease, hard pin or reservation. Soft-pinned blocks go last.
//! 6. **Everything is bounded**: blocks, leases, reservations and arenas have named limits, entries have a quota, and ghosts of
//!    removed blocks never outnumber blocks. Tables keep the memory of their peak size.
//!
//! # Costs
//! `tests/memory.rs` measures a block's metadata (index, forest, policy and block table), which does not grow with the number of
//! blocks; `docs/reference/policies.md` has the sizes. Matching n keys takes O(log n)
//! lookups, usually two or three. Storing, touching, leasing and evicting are O(1) for LRU and O(log of distinct priorities) for
//! LFU. `tests/benches/forest` compares the forest with the best-known alternative.
//!
//! # Example
//!
//! ```
//! use ultrakv_cache::*;
//!
//! let domain = DomainSecret::from_bytes([7; 32]).effective(0, b"");
//! let key = opaque_key(&domain, b"greeting");
//! let payload = b"hello";
//! let header = BlockHeader::seal(BlockLayout::OPAQUE, 0, &key, payload);
//!
//! let mut shard = Shard::new(ShardConfig::new(Budget::of_bytes(1 << 20)));
//! let mut effects = Vec::new();
//! let block = Box::new(ReserveBlock {
//!     key, run: key, parent: None, depth: 0, arena: ArenaId(0), header, retain: Retain::default(), term: Term::Held,
//! });
//! shard.handle(Event::Reserve { ticket: Ticket(1), block }, Now(0), &mut effects);
//! let Some(Effect::Reserved { reservation, extents, .. }) = effects.pop() else { unreachable!() };
//! assert_eq!(extents.pages(), 1); // The actor now copies the payload into that page,
//! shard.handle(Event::Commit { ticket: Ticket(2), reservation }, Now(1), &mut effects);
//! assert_eq!(effects.pop(), Some(Effect::Stored { ticket: Ticket(2) })); // and from here on it is found.
//!
//! let get = Event::Get { ticket: Ticket(3), keys: vec![key], is_use: true, term: Term::Held };
//! shard.handle(get, Now(2), &mut effects);
//! let Some(Effect::Lent { blocks, .. }) = effects.pop() else { unreachable!() };
//! let lent = blocks[0].as_ref().expect("it was stored");
//! assert!(lent.header.verify(&key, payload));
//! shard.handle(Event::Release { lease: lent.lease }, Now(3), &mut effects);
//! ```

pub mod arena;
pub mod block;
pub mod budget;
mod capacity_curve;
mod checksum;
pub mod codec;
pub mod effect;
pub mod entry;
pub mod event;
pub mod forest;
pub mod key;
pub mod layout;
mod lease;
pub mod near;
pub mod placement;
pub mod policy;
pub mod prefetch;
pub mod quota;
mod record;
mod region;
mod reservation;
mod sample;
pub mod shard;
mod simulation;
mod slab;
pub mod time;
mod tips;
mod user;

pub use arena::{Arena, Extents, PageRange};
pub use block::{BlockHeader, HEADER_BYTES, HeaderError};
pub use budget::{Budget, Fit, Usage};
pub use capacity_curve::{HashedChain, Prediction};
pub use checksum::Checksum;
pub use codec::Codec;
pub use effect::{Effect, Lent, Listed, PinOutcome, PutRefusal, Shrinkable};
pub use entry::{
    ENTRY_OVERHEAD_BYTES, Entry, EntryBox, EntryClass, EntryFull, EntryPage, EntryTotals,
    EntryUsage, EntryValue, INTERNAL_PREFIX,
};
pub use event::{
    ArenaId, ContractId, Event, LeaseId, ListPage, Pin, Recast, ReservationId, ReserveBlock,
    Retain, Shrink, TTL_ADMITTED, Term, Ticket,
};
pub use forest::{BlockId, Forest, Inserted};
pub use key::{
    BlockAddress, BlockKey, DomainSecret, EffectiveDomain, KeyInputs, KeySpace, Namespace,
    PLACEMENT_RUN_BLOCKS, ParseKeyError, SLOT_COUNT, entry_slot, opaque_key,
};
pub use layout::{BlockKind, BlockLayout, Dtype, LAYOUT_VERSION};
pub use policy::{
    BlockInfo, ClassStats, Explanation, IncomingBlock, Lru, Policy, PolicyDescriptor, PolicyKind,
    PolicyStats, Rank, Setup,
};
pub use quota::{DomainLocation, DomainUse, EntryOwner, Quota};
pub use shard::{
    BLOCKS_MAX, BlockStatus, Demoted, Demotion, EntryTable, Paging, RankedBlock, SavedBlock, Shard,
    ShardConfig, ShardStats,
};
pub use simulation::{NotStored, Simulation};
pub use time::Now;
pub use tips::{Tip, Tips};
pub use user::{SALT_BYTES_MAX, UserId, UserKeys, UserMark};

pub use self::sample::Sample;
pub use self::shard::chunks::CHUNK_BYTES;
pub use self::shard::holds::{Hold, Holder};
