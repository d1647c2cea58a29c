//! The erased users whose pages an engine may have in its own cache.

use std::collections::BTreeMap;

use super::erasures::{After, IN_MEMORY_SUFFIX, UserErasures, server_salts};
use crate::metadata::Services;

/// An engine that has missed more erasures than this drops the pages of all users.
const USERS_MAX: usize = 4_096;

impl UserErasures {
    /// The salts under which an engine with a token of `service` may have served the users of the later records; `None` if they are too
    /// many, or not all known.
    ///
    /// Users of other services have only the keyed digests that the gateway sends in place of their salts.
    #[must_use]
    pub fn salts_on_engine(
        &self,
        services: &Services,
        service: &str,
        after: After,
    ) -> Option<Vec<String>> {
        if self.has_lost(services, after) {
            return None;
        }
        let own = services.find(service).map(|(sharing, _)| sharing);
        let keyrings = services.iter().map(|(_, sharing, keys)| (sharing, keys));
        let mut salts = Vec::new();
        let mut users = 0;
        for (sharing, keyring) in BTreeMap::from_iter(keyrings) {
            for salt in self.salts_after(keyring.secret(), after) {
                users += 1;
                if users > USERS_MAX {
                    return None;
                }
                salts.extend(server_salts(keyring, &salt));
                if own == Some(sharing) {
                    salts.push(salt.trim_suffix(IN_MEMORY_SUFFIX).to_owned());
                }
            }
        }
        Some(salts)
    }
}
