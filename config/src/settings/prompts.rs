//! The settings for the prompts that services send to model servers.

use std::collections::BTreeMap;

use super::Settings;

/// How the prompts of services are kept and charged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptSettings {
    /// Whether services that an earlier release created also get salts that name them.
    pub upgrade_salts: bool,
    pub(crate) retention_is_hint: bool,
    services: BTreeMap<String, ServicePrompts>,
}

/// One service's overrides. Programs build [`super::ServiceSettings`] field by field, so that cannot gain them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ServicePrompts {
    pub(crate) retention_is_hint: Option<bool>,
}

impl PromptSettings {
    /// Whether a duration in `prompt_cache_retention` leaves a service's prompt to the eviction policy.
    #[must_use]
    pub fn is_retention_hint(&self, service: &str) -> bool {
        self.service(service)
            .retention_is_hint
            .unwrap_or(self.retention_is_hint)
    }

    pub(crate) fn service(&self, name: &str) -> ServicePrompts {
        self.services.get(name).copied().unwrap_or_default()
    }

    pub(crate) fn set_service(&mut self, name: &str, overrides: ServicePrompts) {
        match overrides == ServicePrompts::default() {
            true => self.services.remove(name),
            false => self.services.insert(name.to_owned(), overrides),
        };
    }
}

impl Settings {
    /// How the prompts of services are kept and charged.
    #[must_use]
    pub const fn prompts(&self) -> &PromptSettings {
        &self.extension().prompts
    }
}
