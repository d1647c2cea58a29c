//! Values as named blocks, the same as those of the HTTP block routes.
//!
//! LMCache cannot parse an error, so a cache that is full or busy replies as if it had evicted the block.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use bytes::Bytes;
use ultrakv_actors::{BlockPut, PutError, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockHeader, BlockLayout, Pin, PutRefusal};
use ultrakv_cluster::OnlyIf;
use ultrakv_cluster::block::{Ack, ChainWriter, Intent, Lookup, Placement, ReadRequest};
use ultrakv_gateway_core::problem::Problem;

use super::batch::combine;
use super::command::{Command, check_key};
use super::connection::Connection;
use super::data::strings::Set;
use super::error::{failed, unsupported};
use super::keyspace::check_flush;
use super::memory::Budget;
use super::{Outcome, Reply, Scope};
use crate::blocks::{check_block, verify};
use crate::name;
use crate::store::ttl_ms;
use crate::upload::Upload;

/// How long a block that `EXISTS` reported is protected from eviction.
const LEASE_MS: u32 = 2_000;
/// The most blocks that one request to the cluster deletes.
const DELETE_KEYS_MAX: usize = 1_024;

pub(super) const UNSUPPORTED_CONTEXT: &str = "with resp_values: blocks";

pub(super) async fn run(
    scope: &Scope<'_>,
    command: &Command,
    service: &str,
    budget: &mut Budget,
) -> Outcome {
    let name = command.name;
    let arguments = command.arguments();
    let cluster = &scope.state.cluster;
    let now_ms = scope.store().now_ms();
    if let Some(Set {
        key,
        value,
        options,
    }) = Set::parse(name, arguments, now_ms)?
    {
        if options.only_if != OnlyIf::Always || options.returns_old {
            return Err(unsupported(name, "with a condition or GET on blocks"));
        }
        return set(scope, key, value, ttl_ms(options.expires, now_ms)).await;
    }
    let mut replies = Vec::new();
    match name {
        "get" | "mget" => {
            for key in arguments {
                replies.push(get(scope, key, budget).await?);
            }
        }
        "exists" => {
            for key in arguments {
                replies.push(match exists(scope, key).await {
                    Ok(is_present) => Reply::flag(is_present),
                    Err(RequestError::Busy) => Reply::flag(false),
                    Err(error) => return Err(failed(error)),
                });
            }
        }
        "del" | "unlink" => return delete(scope, arguments).await,
        "flushdb" | "flushall" => {
            check_flush(arguments)?;
            let cleared = cluster
                .admin()
                .clear_computed(service, scope.deadline)
                .await;
            return cleared.map(|_report| Reply::OK).map_err(failed);
        }
        _ => return Err(unsupported(name, UNSUPPORTED_CONTEXT)),
    }
    Ok(combine(name, replies))
}

/// Deletes many blocks in each request, because one that a store misses costs a commit.
async fn delete(scope: &Scope<'_>, keys: &[Bytes]) -> Outcome {
    let keys = Vec::from_iter(BTreeSet::from_iter(keys));
    let mut removed = 0;
    for keys in keys.chunks(DELETE_KEYS_MAX) {
        let addresses = Vec::from_iter(keys.iter().map(|key| name::address(&scope.domain, key)));
        let cluster = &scope.state.cluster;
        let outcome = cluster
            .blocks()
            .remove(&scope.domain, &addresses, scope.deadline);
        removed += outcome.await.map_err(failed)?;
    }
    Ok(Reply::count(removed))
}

async fn get(scope: &Scope<'_>, key: &[u8], budget: &mut Budget) -> Outcome {
    let cluster = &scope.state.cluster;
    let address = name::address(&scope.domain, key);
    let read = ReadRequest::named(&scope.domain, &[address], scope.deadline);
    let block = match cluster.blocks().read(read).all().await {
        Ok(mut found) => found.pop().flatten(),
        Err(RequestError::Busy) => None,
        Err(error) => return Err(failed(error)),
    };
    let Some(block) = block else {
        return Ok(Reply::Null);
    };
    if !verify(&address.key, &block, ignore).await {
        return Ok(Reply::Null);
    }
    let reply = Reply::Pieces(block.extents);
    let held = budget.add_soon(reply.held_bytes()).await;
    Ok(held.map_or(Reply::Null, |()| reply))
}

const fn ignore(_chunk: &[u8]) {}

async fn exists(scope: &Scope<'_>, key: &[u8]) -> Result<bool, RequestError> {
    let state = &scope.state;
    let addresses = [name::address(&scope.domain, key)];
    let cluster = &state.cluster;
    let domain = &scope.domain;
    let ms = LEASE_MS.min(state.settings.cache.lease_ms_max);
    let local = cluster
        .cache()
        .lease(domain, &addresses, ms, scope.deadline);
    if local.await? == [true] && cluster.cache().disk().is_none() {
        return Ok(true);
    }
    // This leases the block on another node, or reads it ahead from disk.
    let lookup = Lookup::named(&addresses, Intent::Lease(ms));
    let found = cluster.blocks().locate(domain, lookup, scope.deadline);
    Ok(Box::pin(found).await?.leading().next().is_some())
}

async fn set(scope: &Scope<'_>, key: &[u8], value: &Bytes, ttl_ms: Option<u64>) -> Outcome {
    if let Some((mut upload, writer)) = begin(scope, key, value.len(), ttl_ms).await? {
        let mut source = value.clone();
        let stall = scope.state.settings.limits.header_timeout;
        let received = upload.receive(&mut source, false, stall).await;
        if received.as_ref().is_err_and(is_busy) {
            return Ok(Reply::OK);
        }
        received.map_err(failed)?;
        commit(upload, writer).await?;
    }
    Ok(Reply::OK)
}

/// `SET` of a value that is still arriving: it goes from the socket into the cache's pages.
pub(super) async fn stream(
    scope: &Scope<'_>,
    key: &[u8],
    length: usize,
    connection: &mut Connection<'_>,
) -> Outcome {
    check_key(key)?;
    let Some((mut upload, writer)) = begin(scope, key, length, None).await? else {
        connection.end_value(length).await.map_err(failed)?;
        return Ok(Reply::OK);
    };
    let stall = scope.state.settings.limits.header_timeout;
    let mut received = upload.receive(&mut *connection, false, stall).await;
    if received.is_ok() {
        received = upload.wait_for(connection.end_value(0)).await;
    }
    if received.as_ref().is_err_and(is_busy) {
        let unread_bytes = upload.unread_bytes();
        drop(upload);
        connection.end_value(unread_bytes).await.map_err(failed)?;
        return Ok(Reply::OK);
    }
    received.map_err(failed)?;
    commit(upload, writer).await?;
    Ok(Reply::OK)
}

/// Begins an upload. Returns `None` if the cache declines the block.
async fn begin<'a>(
    scope: &'a Scope<'_>,
    key: &[u8],
    length: usize,
    ttl_ms: Option<u64>,
) -> Outcome<Option<(Upload<'a>, ChainWriter)>> {
    let state = &scope.state;
    let domain = &scope.domain;
    let length = to_u64(length);
    let tokens = state.settings.cache.block_tokens;
    check_block(length, tokens, state.cluster.cache().block_bytes_max()).map_err(failed)?;
    let put = BlockPut {
        address: name::address(domain, key),
        parent: None,
        depth: 0,
        header: BlockHeader::unsealed(BlockLayout::OPAQUE, tokens, length),
        payload: Bytes::new(),
        pin: Pin::None,
        ttl_ms,
    };
    let blocks = state.cluster.blocks();
    let writer = blocks.write(domain, Placement::Slot(&put, Ack::One), scope.deadline);
    let writer = writer.await.map_err(failed)?;
    let begun = Upload::begin(state, Some(&writer), vec![put], scope.deadline).await;
    Ok(unless_declined(begun)?.map(|upload| (upload, writer)))
}

async fn commit(upload: Upload<'_>, mut writer: ChainWriter) -> Outcome<()> {
    let committed = Box::pin(upload.commit(&mut writer, 1)).await;
    unless_declined(committed).map(drop)
}

fn is_busy(problem: &Problem) -> bool {
    problem.status() == StatusCode::TOO_MANY_REQUESTS
}

fn unless_declined<T>(result: Result<T, PutError>) -> Outcome<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(
            PutError::Refused(PutRefusal::NoRoom | PutRefusal::Quota)
            | PutError::Request(RequestError::Busy),
        ) => Ok(None),
        Err(error) => Err(failed(error)),
    }
}
