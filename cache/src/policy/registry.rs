//! The registry of policies by name.

use std::fmt;

use crate::policy::{Policy, adaptive, arc, gdsf, lfuda, lirs, lru, mq, s3_fifo, sieve};

/// Parameters for creating a policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Setup {
    /// Seed of the policy's random numbers. The same seed and calls give the same victims.
    pub seed: u64,
}

/// A policy's name, description and constructor.
pub struct PolicyDescriptor {
    /// The policy's name in configuration: lower case, with hyphens between words.
    pub name: &'static str,
    /// A one-sentence description of the policy.
    pub summary: &'static str,
    /// The publication that the policy comes from, or which part of it is new here.
    pub source: &'static str,
    /// Creates an empty instance of the policy.
    pub make: fn(&Setup) -> Box<dyn Policy>,
}

impl fmt::Debug for PolicyDescriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// All built-in policies. A new one needs only its own module and a line here.
static DESCRIPTORS: &[&PolicyDescriptor] = &[
    &lru::DESCRIPTOR,
    &lfuda::DESCRIPTOR,
    &s3_fifo::DESCRIPTOR,
    &sieve::DESCRIPTOR,
    &arc::DESCRIPTOR,
    &lirs::DESCRIPTOR,
    &mq::DESCRIPTOR,
    &gdsf::DESCRIPTOR,
    &adaptive::DESCRIPTOR,
];

/// The alias `selector` of the adaptive policy.
static SELECTOR: PolicyDescriptor = PolicyDescriptor {
    name: "selector",
    ..adaptive::DESCRIPTOR
};

/// The policy that a shard runs: a built-in one, or one from another crate.
#[derive(Clone, Copy)]
pub struct PolicyKind(&'static PolicyDescriptor);

impl PolicyKind {
    /// The LRU eviction policy: least recently used first.
    pub const LRU: Self = Self(&lru::DESCRIPTOR);
    /// The LFUDA eviction policy: least frequently used first, with dynamic ageing.
    pub const LFUDA: Self = Self(&lfuda::DESCRIPTOR);

    /// Wraps a descriptor, such as that of a custom policy.
    pub const fn of(descriptor: &'static PolicyDescriptor) -> Self {
        Self(descriptor)
    }

    /// The policy with this name.
    pub fn named(name: &str) -> Option<Self> {
        let mut kinds = Self::all().chain([Self(&SELECTOR)]);
        kinds.find(|kind| kind.0.name == name)
    }

    /// Every name that [`Self::named`] accepts.
    pub fn names() -> impl Iterator<Item = &'static str> {
        Self::all().map(|kind| kind.0.name).chain([SELECTOR.name])
    }

    /// All built-in policies.
    pub fn all() -> impl Iterator<Item = Self> {
        DESCRIPTORS.iter().map(|descriptor| Self(descriptor))
    }

    /// The policy's descriptor.
    pub const fn descriptor(self) -> &'static PolicyDescriptor {
        self.0
    }

    /// Creates an empty instance of the policy.
    pub fn make(self, setup: &Setup) -> Box<dyn Policy> {
        (self.0.make)(setup)
    }
}

impl Default for PolicyKind {
    fn default() -> Self {
        Self::LRU
    }
}

impl PartialEq for PolicyKind {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for PolicyKind {}

impl fmt::Debug for PolicyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.name)
    }
}

impl fmt::Display for PolicyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_policy_is_found_under_its_own_name_only() {
        for kind in PolicyKind::all() {
            let PolicyDescriptor {
                name,
                summary,
                source,
                ..
            } = kind.descriptor();
            assert_eq!(PolicyKind::named(name), Some(kind));
            assert!(summary.ends_with('.') && !source.is_empty(), "{name}");
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
            );
        }
        assert_eq!(PolicyKind::named("none"), None);
        let selector = PolicyKind::named("selector").unwrap();
        assert!(format!("{:?}", selector.make(&Setup::default())).starts_with("Adaptive"));
        assert!(PolicyKind::names().any(|name| name == "selector"));
        let names: std::collections::BTreeSet<_> = PolicyKind::all()
            .map(|kind| kind.descriptor().name)
            .collect();
        assert_eq!(names.len(), PolicyKind::all().count());
    }
}
