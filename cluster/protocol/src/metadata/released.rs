//! What released commands mean. Versions 4 to 10 added no command, and gave new meanings to old ones. Only this file knows those.
//!
//! | Meaning | Written as |
//! |---|---|
//! | erase a user | a deleted block whose key begins with [`ERASURE`] |
//! | clear a service | the erasure of [`EVERYONE`] |
//! | keep a user out of restores | a deleted block whose key begins with [`NAME`], which no member has missed |
//! | a former member's files are deleted | that member's confirmation of no deletion |
//! | a drain erased its member's files | the job's reason [`DRAIN_ERASED`] |
//! | change the directory's limit | founding the cluster again |

use ultrakv_cache::UserId;
use ultrakv_wire::{DomainTag, NodeId};

use super::change::Change;
use super::command::{Command, Found};
use super::deletions::{DeletedBlock, Erasure};
use super::erased::ErasedName;
use super::jobs::Job;
use super::view::View;
use super::{BRANCHES_SINCE, TENANTS_SINCE};

/// The final reason of a drain whose node has erased its blocks before it leaves.
pub const DRAIN_ERASED: &str = "its blocks are erased";

const ERASURE: [u8; 16] = *b"UltraKV erase v1";
const EVERYONE: UserId = UserId(*b"UltraKV clear v1");
const NAME: [u8; 16] = *b"UltraKV named v1";
/// Stands for all domains in an erasure.
const ALL_DOMAINS: [u8; 16] = [0; 16];
/// The most listed items in a command, which must fit in one Raft log entry together with the ids of 1 024 members.
const COMMAND_ITEMS_MAX: usize = 128;

/// A decoded command.
pub(super) enum Meaning<'a> {
    /// The command does what its name says.
    Literal(&'a Command),
    Carried(Change),
    /// A carried change that cannot be read.
    Malformed,
    SetDirectoryLimit(Found),
    /// Each name comes with the time of its erasure.
    ExcludeFromRestores(Vec<(ErasedName, u64)>),
    ConfirmFilesDeleted(NodeId),
}

impl<'a> Meaning<'a> {
    pub(super) fn of(command: &'a Command, view: &View) -> Self {
        match command {
            Command::Directory(batch) if Change::version_in(batch).is_some() => {
                Change::decode(batch).map_or(Self::Malformed, Self::Carried)
            }
            Command::Found(found) if view.cluster().is_some() => Self::SetDirectoryLimit(*found),
            Command::DeletionsMissed { nodes, blocks }
                if nodes.is_empty() && view.version() >= TENANTS_SINCE =>
            {
                Self::ExcludeFromRestores(blocks.iter().filter_map(ErasedName::of).collect())
            }
            Command::DeletionsApplied { node, index: 0 }
                if view.unerased_members().contains(node) =>
            {
                Self::ConfirmFilesDeleted(*node)
            }
            _ => Self::Literal(command),
        }
    }
}

pub(super) const fn set_directory_limit(found: Found, directory_bytes_max: u64) -> Command {
    Command::Found(Found {
        version: BRANCHES_SINCE,
        directory_bytes_max,
        ..found
    })
}

/// Lists erasures for all members.
pub(super) fn list_erasures(view: &View, erasures: &[Erasure]) -> Vec<Command> {
    let nodes = Vec::from_iter(view.members().present().map(|(node, _)| node));
    list(&nodes, &Vec::from_iter(erasures.iter().map(Into::into)))
}

pub(super) fn exclude_from_restores(names: &[ErasedName], at_unix_ms: u64) -> Vec<Command> {
    let items = names.iter().map(|name| name.recorded(at_unix_ms));
    list(&[], &Vec::from_iter(items))
}

fn list(nodes: &[NodeId], items: &[DeletedBlock]) -> Vec<Command> {
    let command = |items: &[DeletedBlock]| Command::DeletionsMissed {
        nodes: nodes.to_vec(),
        blocks: items.to_vec(),
    };
    items.chunks(COMMAND_ITEMS_MAX).map(command).collect()
}

impl Job {
    pub(super) fn has_erased_files(&self) -> bool {
        self.reason == DRAIN_ERASED
    }
}

impl DeletedBlock {
    /// Packs another kind of record. Its first field is a text with which no real key begins.
    fn from_fields(fields: [[u8; 16]; 4]) -> Self {
        let mut keys = [[0; 32]; 2];
        keys.as_flattened_mut()
            .copy_from_slice(fields.as_flattened());
        let [key, run] = keys;
        Self(key, run)
    }
}

impl Erasure {
    /// The deletion of a domain's blocks and cached entries.
    #[must_use]
    pub const fn clearing(domain: DomainTag) -> Self {
        Self::new(EVERYONE, Some(domain))
    }

    /// The domain, if this was made by [`Self::clearing`].
    #[must_use]
    pub(crate) fn cleared_domain(&self) -> Option<DomainTag> {
        if self.user == EVERYONE {
            self.domain
        } else {
            None
        }
    }

    pub(super) fn of(DeletedBlock(key, run): &DeletedBlock) -> Option<Self> {
        let user = key.strip_prefix(&ERASURE)?.first_chunk()?;
        let domain = run.first_chunk().filter(|tag| **tag != ALL_DOMAINS);
        Some(Self::new(UserId(*user), domain.copied().map(DomainTag)))
    }
}

impl From<&Erasure> for DeletedBlock {
    fn from(erasure: &Erasure) -> Self {
        let domain = erasure.domain.map_or(ALL_DOMAINS, |tag| tag.0);
        Self::from_fields([ERASURE, erasure.user.0, domain, [0; 16]])
    }
}

impl ErasedName {
    /// The form in which a `DeletionsMissed` command without nodes records the name: the digest, then its kind and the time.
    #[must_use]
    pub fn recorded(self, at_unix_ms: u64) -> DeletedBlock {
        let (kind, digest) = match self {
            Self::Entries(namespace) => (0, namespace),
            Self::Mark(mark) => (1, u128::from(u64::from_le_bytes(mark)).to_le_bytes()),
            Self::Salt(user) => (2, user),
        };
        DeletedBlock::from_fields([
            NAME,
            digest,
            u128::to_le_bytes(kind),
            u128::from(at_unix_ms).to_le_bytes(),
        ])
    }

    fn of(DeletedBlock(key, run): &DeletedBlock) -> Option<(Self, u64)> {
        let digest = key.strip_prefix(&NAME)?;
        let (kind, time) = run.split_first_chunk()?;
        let name = match u128::from_le_bytes(*kind) {
            0 => Self::Entries(*digest.first_chunk()?),
            1 => Self::Mark(*digest.first_chunk()?),
            2 => Self::Salt(*digest.first_chunk()?),
            _ => return None,
        };
        Some((name, u64::from_le_bytes(*time.first_chunk()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::ErasedUsers;
    use super::*;

    #[test]
    fn an_erasure_keeps_its_golden_bytes() {
        for (domain, tag) in [(None, 0), (Some(DomainTag([2; 16])), 2)] {
            let erasure = Erasure::new(UserId([1; 16]), domain);
            let block = DeletedBlock::from(&erasure);
            let golden = [*b"UltraKV erase v1", [1; 16], [tag; 16], [0; 16]];
            assert_eq!([block.0, block.1].concat(), golden.concat());
            assert_eq!(Erasure::of(&block), Some(erasure));
            let other = erasure.user_in(DomainTag([3; 16]));
            assert_eq!(other.is_some(), domain.is_none());
        }
    }

    #[test]
    fn a_clearing_keeps_its_golden_bytes_and_names_no_user() {
        let tag = DomainTag([7; 16]);
        let listed = DeletedBlock::from(&Erasure::clearing(tag));
        assert_eq!(
            [listed.0, listed.1].as_flattened(),
            include_bytes!("../../golden/clearing-v1")
        );
        let read = Erasure::of(&listed).unwrap();
        assert_eq!(
            (read.cleared_domain(), read.user_in(tag)),
            (Some(tag), None)
        );
    }

    #[test]
    fn names_and_their_list_keep_their_golden_bytes() {
        let mut bytes = Vec::new();
        let mut list = ErasedUsers::default();
        for name in [
            ErasedName::Entries([1; 16]),
            ErasedName::Mark([2; 8]),
            ErasedName::Salt([3; 16]),
        ] {
            let block = name.recorded(9);
            assert_eq!(ErasedName::of(&block), Some((name, 9)));
            bytes.extend([block.0, block.1].as_flattened());
            list.add(name, 9);
        }
        bytes.extend(rmp_serde::to_vec(&list).unwrap());
        assert_eq!(bytes, include_bytes!("../../golden/erased-users-v1"));
    }
}
