//! Sends and receives a frame, with its block bytes by RDMA if the connection has a queue pair.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_base::{to_u64, to_usize};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Envelope, Kind, Limits};

use super::device::{Extent, Rail, Registered, addresses};
use super::{Connection, Rdma, Transfer, ended, read, write};
use crate::bulk::Shared;
use crate::bulk::channel::{Channel, Outgoing, ReadError, acquire_budget, encode, open};
use crate::peer::PeerMessage;

/// Fewer bytes cost less on the connection than the messages around a read do.
const BYTES_MIN: usize = 64 << 10;
/// The most extents in an offer, which must fit a frame's header.
const EXTENTS_MAX: usize = 2_048;

/// A frame that has arrived whole.
pub(in crate::bulk) struct Received {
    pub(in crate::bulk) envelope: Envelope,
    pub(in crate::bulk) message: PeerMessage,
    /// A long request's share of the budget.
    pub(in crate::bulk) budget: Option<OwnedSemaphorePermit>,
    /// Whether the payload was read by RDMA.
    pub(in crate::bulk) is_pulled: bool,
}

/// Sends a frame. Its pages stay leased until the peer has read them, or can no longer do so.
pub(in crate::bulk) async fn send(
    shared: &Shared,
    channel: &mut Channel,
    peer: NodeId,
    frame: Outgoing,
) -> Result<(), ReadError> {
    let request = frame.envelope.request;
    let message = &frame.gathered.message;
    let bytes = frame.gathered.len_bytes() - message.len_bytes();
    if let Some(rdma) = shared.rdma.get()
        && bytes >= BYTES_MIN
        && message.payload.is_empty()
        && let Some(rail) = channel.rdma.as_ref().map(|it| Arc::clone(&it.rail))
        && let Ok(Some(memory)) = readable(shared, &rail, &frame.gathered.pieces)
            .await
            .inspect_err(|_| rdma.meters.failures.increment(1))
        && let Some(connection) = channel.rdma.take()
    {
        let offer = Transfer::Offer(memory.0.extents.clone());
        let offer = async {
            write(shared, channel, request, &offer).await?;
            let response = read(channel).await?.header()?;
            Ok::<_, ReadError>(matches!(response, Transfer::Pulled(true)))
        };
        channel.rdma = connection.expose(memory, offer).await?;
        if channel.rdma.is_some() {
            rdma.meters.bytes_out.increment(to_u64(bytes));
            let frame = encode(shared.me(), request, message)?;
            return Ok(channel.write(frame).await?);
        }
        let reason = "the peer could not read from this node".to_owned();
        rdma.record(peer, &rail, Err(reason));
    }
    Ok(channel.write_pieces(&frame.into_pieces()).await?)
}

/// Returns the pieces in registered memory. Unless they are in an arena, as blocks from a disk or a client are not, that is a copy.
async fn readable(
    shared: &Shared,
    rail: &Arc<Rail>,
    pieces: &[Bytes],
) -> io::Result<Option<(Registered, Vec<Bytes>)>> {
    let ranges = pieces.iter().map(|piece| addresses(piece)).collect();
    let registered = rail.register(ranges, |it| it.remote_key).await?;
    if let Some(registered) = registered.filter(|it| it.extents.len() <= EXTENTS_MAX) {
        return Ok(Some((registered, pieces.to_vec())));
    }
    let mut buffer = shared.buffers.take(pieces.iter().map(Bytes::len).sum())?;
    let mut rest = buffer.as_mut();
    for piece in pieces {
        io::Write::write_all(&mut rest, piece)?;
        tokio::task::consume_budget().await;
    }
    let copy = Bytes::from(buffer);
    let registered = rail.register(vec![addresses(&copy)], |it| it.remote_key);
    Ok(registered.await?.map(|it| (it, vec![copy])))
}

/// Receives the next frame; `None` if the peer closed the connection instead.
pub(in crate::bulk) async fn receive(
    shared: &Shared,
    channel: &mut Channel,
    peer: NodeId,
    budget: Option<&Arc<Semaphore>>,
) -> Result<Option<Received>, ReadError> {
    let Some(first) = next(channel, budget).await? else {
        return Ok(None);
    };
    let rdma = shared.rdma.get();
    if first.message.kind != Kind::Hello {
        return Ok(Some(first));
    }
    let Some(rdma) = rdma else {
        return Ok(Some(first));
    };
    let Ok(Transfer::Offer(extents)) = first.message.header() else {
        return Ok(Some(first));
    };
    let request = first.envelope.request;
    drop(first);
    let bytes: u64 = extents.iter().map(|it| u64::from(it.bytes)).sum();
    let length = to_usize(bytes);
    if bytes > u64::from(Limits::BULK.payload_bytes_max) {
        return Err(ReadError::Lost(format!("the peer offered {bytes} bytes")));
    }
    let permit = acquire_budget(budget, length).await?;
    let mut pulled = None;
    let mut failure = None;
    if let Some(connection) = channel.rdma.take() {
        let rail = Arc::clone(&connection.rail);
        let outcome = tokio::select! {
            outcome = pull(shared, rdma, connection, extents, length) => outcome,
            () = channel.ended() => return Err(ended()),
        };
        match outcome {
            Ok((connection, payload)) => {
                channel.rdma = Some(connection);
                pulled = Some(payload);
            }
            Err(error) => failure = Some((rail, error.to_string())),
        }
    }
    // Without the bytes, the frame acquires its own share of the budget.
    let permit = permit.filter(|_| pulled.is_some());
    let response = Transfer::Pulled(pulled.is_some());
    write(shared, channel, request, &response).await?;
    let budget = budget.filter(|_| pulled.is_none());
    let mut received = next(channel, budget).await?.ok_or_else(ended)?;
    // Only now is it known that the link has failed, and not the peer.
    if let Some((rail, reason)) = failure {
        rdma.record(peer, &rail, Err(reason));
    }
    if let Some(payload) = pulled {
        rdma.meters.bytes_in.increment(bytes);
        received.message.payload = payload;
        received.budget = permit;
        received.is_pulled = true;
    }
    Ok(Some(received))
}

async fn next(
    channel: &mut Channel,
    budget: Option<&Arc<Semaphore>>,
) -> Result<Option<Received>, ReadError> {
    Ok(channel.read(budget).await?.map(|(frame, budget)| {
        let (envelope, message) = open(frame);
        Received {
            envelope,
            message,
            budget,
            is_pulled: false,
        }
    }))
}

/// Reads the peer's extents, which have `length` bytes, into one buffer.
async fn pull(
    shared: &Shared,
    rdma: &Rdma,
    connection: Connection,
    extents: Vec<Extent>,
    length: usize,
) -> io::Result<(Connection, Bytes)> {
    rdma.admit(to_u64(length)).await;
    let mut buffer = shared.buffers.take(length)?;
    let range = addresses(buffer.as_mut());
    let registered = connection.rail.register(vec![range], |it| it.local_key);
    let registered = registered.await?.ok_or(io::ErrorKind::OutOfMemory)?;
    let reads = pair(extents, registered.extents.clone());
    let (connection, (_, buffer)) = connection.read(&reads, (registered, buffer)).await?;
    Ok((connection, buffer.into()))
}

/// Cuts two lists of extents for the same bytes at each other's borders.
fn pair(mut from: Vec<Extent>, mut to: Vec<Extent>) -> Vec<(Extent, Extent)> {
    let mut reads = Vec::with_capacity(from.len() + to.len());
    while let (Some(source), Some(target)) = (from.last_mut(), to.last_mut()) {
        let bytes = source.bytes.min(target.bytes);
        let [source, target] = [source, target].map(|extent| {
            extent.bytes -= bytes;
            Extent {
                address: extent.address.wrapping_add(extent.bytes.into()),
                bytes,
                key: extent.key,
            }
        });
        reads.push((source, target));
        from.pop_if(|it| it.bytes == 0);
        to.pop_if(|it| it.bytes == 0);
    }
    reads.reverse();
    reads
}
