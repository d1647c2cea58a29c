//! The saved table, as a MessagePack array that begins with its version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_cache::BlockKey;

use super::RetainedPrompt;
use super::table::{Account, Block, Promise, Run, RunId, Table};
use crate::DomainTag;

const VERSION: u32 = 2;

/// Parents come first.
#[derive(Serialize, Deserialize)]
struct SavedRun {
    id: RunId,
    parent: Option<RunId>,
    service: String,
    domain: DomainTag,
    used_unix_ms: u64,
    /// Each prompt, and whether it is pinned.
    prompts: Vec<(RetainedPrompt, bool)>,
    /// Each block's key and bytes.
    blocks: Vec<([u8; 32], u64)>,
}

/// The version; the prompts; the blocks with their parents, depths and bytes; and the prompts' last blocks with their expiries. The last
/// number of a row is the index of its prompt.
type Version1 = (
    u32,
    Vec<(RetainedPrompt, DomainTag)>,
    Vec<([u8; 32], Option<[u8; 32]>, u32, u64, usize)>,
    Vec<([u8; 32], u64, usize)>,
);

pub(super) fn encode(runs: BTreeMap<RunId, Run>) -> Option<Vec<u8>> {
    let mut runs = Vec::from_iter(runs);
    runs.sort_by_key(|(_, run)| run.depth);
    let saved = runs.into_iter().map(|(id, run)| SavedRun {
        id,
        parent: run.parent,
        service: (*run.service).to_owned(),
        domain: run.domain,
        used_unix_ms: run.used_unix_ms,
        prompts: run
            .promises
            .iter()
            .map(|it| ((*it.prompt).clone(), it.is_pinned))
            .collect(),
        blocks: run
            .blocks
            .iter()
            .map(|it| (*it.key.as_bytes(), it.bytes))
            .collect(),
    });
    rmp_serde::to_vec(&(VERSION, Vec::from_iter(saved))).ok()
}

pub(super) fn decode(bytes: &[u8]) -> Option<Table> {
    let Ok((VERSION, runs)) = rmp_serde::from_slice::<(u32, Vec<SavedRun>)>(bytes) else {
        return decode_version_1(bytes);
    };
    let mut table = Table::default();
    let mut ids = BTreeMap::new();
    for saved in runs {
        let blocks = Vec::from_iter(
            saved
                .blocks
                .into_iter()
                .map(|(key, bytes)| block(key, bytes)),
        );
        let mut run = Run::new(&blocks, &saved.service, saved.domain);
        run.used_unix_ms = saved.used_unix_ms;
        for (prompt, is_pinned) in saved.prompts {
            run.promises.push(Promise {
                prompt: Arc::new(prompt),
                is_pinned,
            });
        }
        let parent = saved.parent.and_then(|parent| ids.get(&parent).copied());
        ids.insert(saved.id, table.append(parent, run));
    }
    Some(table)
}

fn decode_version_1(bytes: &[u8]) -> Option<Table> {
    let (1, prompts, blocks, mut ends): Version1 = rmp_serde::from_slice(bytes).ok()? else {
        return None;
    };
    let blocks = BTreeMap::from_iter(
        blocks
            .into_iter()
            .map(|(key, parent, depth, bytes, _)| (key, (parent, depth, bytes))),
    );
    ends.sort_by_key(|(key, ..)| blocks.get(key).map(|(_, depth, _)| *depth));
    let mut table = Table::default();
    let mut pinned = BTreeSet::new();
    for (last, mut until_unix_ms, prompt) in ends {
        let (prompt, domain) = prompts.get(prompt)?;
        // The chain from the last block that the table has already.
        let mut chain = Vec::new();
        let mut next = Some(last);
        while chain.len() < blocks.len()
            && let Some(key) = next
        {
            let (parent, _, bytes) = *blocks.get(&key)?;
            chain.push(block(key, bytes));
            next = parent.filter(|_| !table.contains(&BlockKey::from_bytes(key)));
        }
        chain.reverse();
        if until_unix_ms == u64::MAX {
            pinned.insert(prompt.id);
            until_unix_ms = 0;
        }
        let account = Account {
            service: &prompt.service,
            domain: *domain,
            service_bytes_max: u64::MAX,
            node_bytes_max: u64::MAX,
            node_blocks_max: usize::MAX,
        };
        let used_unix_ms = until_unix_ms.saturating_sub(prompt.ttl_ms);
        table.reserve(&account, &chain, used_unix_ms);
        table.promise(&Arc::new(prompt.clone()), &chain, used_unix_ms);
    }
    for id in pinned {
        table.pin(id);
    }
    Some(table)
}

const fn block(key: [u8; 32], bytes: u64) -> Block {
    Block {
        key: BlockKey::from_bytes(key),
        bytes,
    }
}
