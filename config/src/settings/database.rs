//! The settings of the PostgreSQL database that receives usage and audit records.

use std::fmt;

/// The database, if there is one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// The PostgreSQL connection URL.
    pub url: Option<DatabaseUrl>,
}

/// A PostgreSQL URL. It may hold a password, so it is never displayed.
#[derive(Clone, PartialEq, Eq)]
pub struct DatabaseUrl(String);

impl DatabaseUrl {
    /// Placeholder that is displayed instead of the URL.
    pub(crate) const HIDDEN: &str = "(hidden)";

    /// Wraps a database URL; `None` unless its scheme is PostgreSQL's. A driver name, as in `postgresql+asyncpg://`, is dropped.
    pub(crate) fn new(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let scheme = scheme.split_once('+').map_or(scheme, |(name, _)| name);
        matches!(scheme, "postgres" | "postgresql").then(|| Self(format!("postgresql://{rest}")))
    }

    /// The URL, with its password.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::HIDDEN)
    }
}
