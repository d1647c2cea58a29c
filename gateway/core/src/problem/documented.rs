//! The error codes of the original system, and the mapping from our problems to them.

use axum::http::StatusCode;

/// Returns a problem's documented code: by name if the original system had an equivalent, and otherwise by status. Its database
/// corresponds to the cluster's metadata, and its Redis to entries. A problem can override this with
/// [`super::Problem::documented_as`].
pub(super) fn code(code: &str, status: StatusCode) -> Option<&'static str> {
    Some(match code {
        "block_too_large" | "no_room" | "pin_quota" | "quota_full" => "E001",
        "block_missing" | "entry_missing" => "E002",
        "service_unknown" | "unknown_service" => "E003",
        "block_malformed" => "E004",
        "outcome_unknown" => "E005",
        "no_quorum" | "purge_unconfirmed" => "S002",
        "entry_unavailable" | "entry_quota_full" => "S003",
        _ => return by_status(status),
    })
}

const fn by_status(status: StatusCode) -> Option<&'static str> {
    match status.as_u16() {
        401 | 403 => Some("A001"),
        404 => Some("A003"),
        429 => Some("S004"),
        400..=499 => Some("A002"),
        502..=504 | 507 => Some("S001"),
        _ => None,
    }
}
