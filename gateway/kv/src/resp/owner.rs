//! Runs a transaction where its keys are, in order of arrival.
//!
//! It visits their owners in the order of the node ids, waits at each for its permit for the keys, and runs at the last. Permits are held
//! until the response passes back, so nothing outlives a failure. Where that is not possible, it runs on the node that has it.

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::{Deadline, RequestError, entry_runtime};
use ultrakv_cluster::EntryError;
use ultrakv_cluster::entry::{EntryPermit, NextOwner};

use super::command::{Access, Command};
use super::error::failed;
use super::forwarded::{self, MESSAGE_BYTES_MAX};
use super::memory::Budget;
use super::transaction::{Attempts, Ended, Transaction, Watched};
use super::{Outcome, Reply, Scope};
use crate::KvState;
use crate::store::Name;

pub(super) async fn run_one(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    let replies = run(
        scope,
        std::slice::from_ref(command),
        &Watched::new(),
        budget,
    )
    .await?;
    Ok(replies.and_then(|mut it| it.pop()).unwrap_or(Reply::Null))
}

/// Runs a client's commands atomically and returns their replies, or `None` if a watched key has changed.
pub(super) async fn run(
    scope: &Scope<'_>,
    commands: &[Command],
    watched: &Watched,
    budget: &mut Budget,
) -> Outcome<Option<Vec<Reply>>> {
    let mut transaction = Transaction::new(scope.database, commands, watched);
    let mut ended = None;
    // Reads of strings rarely conflict, and gain nothing from being at the owner.
    if commands.iter().all(|it| matches!(it.name, "get" | "mget"))
        || matches!(commands, [it] if it.name == "exists" && it.argv.len() > 2)
    {
        ended = Box::pin(transaction.attempt(scope, &mut Attempts::default(), usize::MAX, budget))
            .await?;
    }
    loop {
        match ended {
            Some(Ended::Replies { replies, lookups }) => {
                scope.service.hits.add(lookups.0);
                scope.service.misses.add(lookups.1);
                return Ok(Some(replies));
            }
            Some(Ended::Cancelled) => return Ok(None),
            Some(Ended::Undeclared(names)) => transaction.undeclared = names,
            Some(Ended::TooLarge) | None => {}
        }
        ended = Some(visit(scope, &transaction, None, budget).await?);
    }
}

/// Starts a transaction that another node has forwarded; `None` if this node cannot run it as that one would.
pub(super) fn serve(
    state: KvState,
    message: Bytes,
    deadline: Deadline,
) -> Option<BoxFuture<'static, Bytes>> {
    let request = forwarded::unpack_request(state, &message, deadline)?;
    // In a task of its own, it runs to its end even if the sender goes away.
    let task = entry_runtime().spawn(async move {
        let outcome = async {
            let scope = request.scope.scope()?;
            let mut transaction =
                Transaction::new(scope.database, &request.commands, &request.watched);
            transaction.undeclared = request.undeclared;
            visit(&scope, &transaction, Some(message), &mut scope.budget()).await
        };
        let outcome = outcome.await;
        request.scope.service.entries.confirm().await;
        forwarded::pack_response(outcome)
    });
    Some(Box::pin(async {
        task.await
            .unwrap_or_else(|_panic| forwarded::pack_response(Err(unknown())))
    }))
}

fn unknown() -> Reply {
    failed(EntryError::OutcomeUnknown(RequestError::Stopped))
}

/// Takes a transaction's permits here, and passes it on or runs it. `received` is its message, if it was forwarded to this node.
async fn visit(
    scope: &Scope<'_>,
    transaction: &Transaction<'_>,
    received: Option<Bytes>,
    budget: &mut Budget,
) -> Outcome<Ended> {
    let entries = &scope.service.entries;
    let is_forwarded = received.is_some();
    let names = || transaction.all_names();
    let reply_bytes_max = if is_forwarded {
        MESSAGE_BYTES_MAX
    } else {
        usize::MAX
    };
    let [below, above] = entries.next_owners(names().map(|it| &*it.1));
    let first = below.filter(|_| !is_forwarded);
    if let Some(next) = first.or(above)
        && let Some(message) = received.or_else(|| forwarded::pack_request(scope, transaction))
    {
        let own = Vec::from_iter(names().filter(|it| first.is_none() && entries.owns(&it.1)));
        let _permits = permits(scope, own).await?;
        match Box::pin(forward(scope, transaction, next, message, budget)).await? {
            Some(Ended::TooLarge) if !is_forwarded => {}
            Some(ended) => return Ok(ended),
            None => {}
        }
    }
    let _permits = permits(scope, names().collect()).await?;
    transaction.run(scope, reply_bytes_max, budget).await
}

async fn permits(scope: &Scope<'_>, names: Vec<&Name>) -> Outcome<Vec<EntryPermit>> {
    let mut keys = Vec::with_capacity(names.len());
    for (database, key) in names {
        keys.push((scope.store().domain(*database).map_err(failed)?, &**key));
    }
    Ok(scope
        .service
        .entries
        .wait_for_permits(&keys, scope.deadline)
        .await)
}

/// Returns how the transaction ended at the next owner, or `None` if it did not run.
async fn forward(
    scope: &Scope<'_>,
    transaction: &Transaction<'_>,
    next: NextOwner,
    message: Bytes,
    budget: &mut Budget,
) -> Outcome<Option<Ended>> {
    let is_read = transaction
        .commands
        .iter()
        .all(|it| it.access != Access::Write);
    let response = scope
        .service
        .entries
        .forward(next, message, is_read, scope.deadline)
        .await;
    let Some(response) = response.map_err(failed)? else {
        return Ok(None);
    };
    // A lack of memory must not hide a change.
    budget
        .add_soon(response.len())
        .await
        .or_else(|error| if is_read { Err(error) } else { Ok(()) })?;
    forwarded::unpack_response(response)
        .unwrap_or_else(|| Err(unknown()))
        .map(Some)
}
