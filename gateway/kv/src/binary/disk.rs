//! The *disk part* of a `LOCATE`'s response: what of a hit is only on this node's disks, and how long it would take to read.
//!
//! It is given for each block, attachment and tail, since only the engine knows at which of them its load will begin and end.

use std::time::Duration;

use bytes::BufMut as _;
use ultrakv_actors::RequestError;
use ultrakv_base::to_micros;
use ultrakv_cluster::ClusterHandle;

use super::checkpoint::Attached;
use super::locate::Placement;
use super::namespace::Request;

/// Consecutive items of one row. Row 0 has the chain's blocks, the next rows each name's attachments, and the last the tails.
struct Run {
    row: usize,
    first: usize,
    end: usize,
    time: Duration,
}

fn put_number(body: &mut Vec<u8>, number: impl TryInto<u32>) {
    body.put_u32_le(number.try_into().unwrap_or(u32::MAX));
}

fn encode(wait: Duration, runs: &[Run]) -> Vec<u8> {
    let mut body = Vec::new();
    put_number(&mut body, to_micros(wait));
    put_number(&mut body, runs.len());
    for run in runs {
        put_number(&mut body, run.row);
        put_number(&mut body, run.first);
        put_number(&mut body, run.end);
        put_number(&mut body, to_micros(run.time));
    }
    body
}

impl Request {
    pub(super) async fn disk_part(
        &self,
        cluster: &ClusterHandle,
        found: &Placement,
        attached: &Attached<'_>,
    ) -> Result<Vec<u8>, RequestError> {
        let cache = cluster.cache();
        if cache.disk().is_none() {
            return Ok(encode(Duration::ZERO, &[]));
        }
        // The row, the number and the count of addresses of each item.
        let mut items = Vec::new();
        let mut addresses = Vec::new();
        let blocks = self.addresses().chunks(self.parts).enumerate();
        for ((block, parts), holder) in blocks.skip(self.start).zip(found.holder_of_each()) {
            if holder == cluster.node_id() {
                items.push((0, block, parts.len()));
                addresses.extend_from_slice(parts);
            }
        }
        for (name, number, parts) in attached.cached(self.start) {
            items.push((1 + name, number, parts.len()));
            addresses.extend(parts);
        }
        let times = cache.read_times(&self.domain, &addresses, self.deadline);
        let times = times.await?;
        let mut of_addresses = times.blocks.into_iter();
        let mut runs: Vec<Run> = Vec::new();
        for (row, number, count) in items {
            let parts = of_addresses.by_ref().take(count);
            let time = parts.fold(Duration::ZERO, Duration::saturating_add);
            match runs.last_mut() {
                _ if time.is_zero() => {}
                Some(run) if (run.row, run.end) == (row, number) => {
                    run.end += 1;
                    run.time = run.time.saturating_add(time);
                }
                _ => runs.push(Run {
                    row,
                    first: number,
                    end: number + 1,
                    time,
                }),
            }
        }
        Ok(encode(times.wait, &runs))
    }
}
