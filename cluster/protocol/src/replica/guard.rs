//! Guarded values: only a write that names their version changes them. The gateway builds locks and values of several entries on
//! this rule, which no plain write can then destroy.

use super::types::RECORD_BYTES_MAX;

/// The prefix of a guarded value: an entry's value that only a write which names its version may change.
pub const GUARD_MARK: &[u8; 16] = b"\xffultrakv:guard\x9c\x01";

/// The prefix of a guarded value that may exceed its domain's share and quota. It is for the short-lived entries of a transaction
/// that adds no data, which must work in a full store.
pub const RESERVE_MARK: &[u8; 17] = b"\xffultrakv:guard\x9c\x01R";

/// How much larger than [`RECORD_BYTES_MAX`] a guarded entry may be, so that a lock can contain the largest plain value.
pub const GUARD_BYTES_MAX: usize = 256;

pub(super) fn is_guarded(value: &[u8]) -> bool {
    value.starts_with(GUARD_MARK)
}

/// Returns the size limit for this value and its name together, which is higher for a guarded value.
pub(super) fn bytes_max(value: &[u8]) -> usize {
    RECORD_BYTES_MAX + usize::from(is_guarded(value)) * GUARD_BYTES_MAX
}
