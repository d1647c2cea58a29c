//! Transactions and their outcomes as messages between nodes, format 1.
//!
//! A message is the format's number and one reply. A reply is a letter for its type, then a big-endian number of 8 bytes, or a count
//! of 4 bytes and that many bytes or replies. A request has the shape of a reply too:
//!
//! ```text
//! [service, database, policy, ack is disk, [[arguments, script]*], [[database, key, version]*], [[database, key]*]]
//! ```

#![warn(clippy::indexing_slicing)]

use std::iter;

use bytes::{Buf as _, BufMut as _, Bytes};
use ultrakv_actors::Deadline;
use ultrakv_cluster::EntryAck;

use super::command::Command;
use super::executor::{self, OwnedScope};
use super::policy::Policy;
use super::script::Script;
use super::transaction::{Ended, Transaction, Watched};
use super::{Outcome, Reply, Scope};
use crate::KvState;
use crate::store::{DATABASES, Name};

const FORMAT: u8 = 1;
/// The size limit of a message, which must fit one frame of the transport.
pub(super) const MESSAGE_BYTES_MAX: usize = 3 << 20;
/// Deeper than any reply that a script can make.
const DEPTH_MAX: usize = 256;

/// A transaction that another node has sent.
pub(super) struct Request {
    pub(super) scope: OwnedScope,
    pub(super) commands: Vec<Command>,
    pub(super) watched: Watched,
    pub(super) undeclared: Vec<Name>,
}

fn put(out: &mut Vec<u8>, reply: &Reply) {
    let mut head = |letter: u8, count: usize| {
        out.put_u8(letter);
        out.put_u32(u32::try_from(count).unwrap_or(u32::MAX));
    };
    let (letter, bytes): (u8, &[u8]) = match reply {
        Reply::Status(text) => (b'+', text.as_bytes()),
        Reply::Line(text) => (b'+', text.as_bytes()),
        Reply::Error(error) => (b'-', error.line.as_bytes()),
        Reply::BigNumber(text) => (b'(', text.as_bytes()),
        Reply::Verbatim(text) => (b'=', text.as_bytes()),
        Reply::Bulk(bytes) => (b'$', bytes),
        Reply::Packed(bytes) => (b'k', bytes),
        Reply::Pieces(pieces) => (b'$', &pieces.concat()),
        Reply::Integer(number) => {
            return out.extend(iter::once(b':').chain(number.to_be_bytes()));
        }
        Reply::Double(number) => return out.extend(iter::once(b',').chain(number.to_be_bytes())),
        Reply::Boolean(flag) => return out.put_u8(if *flag { b't' } else { b'f' }),
        Reply::Null => return out.put_u8(b'_'),
        Reply::NullArray => return out.put_u8(b'n'),
        Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Pairs(items) => {
            let letter = match reply {
                Reply::Set(_) => b'~',
                Reply::Map(_) => b'%',
                Reply::Pairs(_) => b'p',
                _ => b'*',
            };
            head(letter, items.len());
            return items.iter().for_each(|it| put(out, it));
        }
    };
    head(letter, bytes.len());
    out.put_slice(bytes);
}

fn take(input: &mut Bytes, depth_left: usize) -> Option<Reply> {
    let count = |input: &mut Bytes| {
        usize::try_from(input.try_get_u32().ok()?)
            .ok()
            .filter(|it| *it <= input.len())
    };
    let bytes = |input: &mut Bytes| count(input).map(|length| input.split_to(length));
    let text = |input: &mut Bytes| String::from_utf8(bytes(input)?.to_vec()).ok();
    let items = |input: &mut Bytes| {
        (0..count(input)?)
            .map(|_| take(input, depth_left.checked_sub(1)?))
            .collect::<Option<_>>()
    };
    Some(match input.try_get_u8().ok()? {
        b'+' => Reply::Line(text(input)?),
        b'-' => Reply::error_line(text(input)?),
        b'(' => Reply::BigNumber(text(input)?),
        b'=' => Reply::Verbatim(text(input)?),
        b'$' => Reply::Bulk(bytes(input)?),
        b'k' => Reply::Packed(bytes(input)?),
        b':' => Reply::Integer(input.try_get_i64().ok()?),
        b',' => Reply::Double(input.try_get_f64().ok()?),
        letter @ (b't' | b'f') => Reply::Boolean(letter == b't'),
        b'_' => Reply::Null,
        b'n' => Reply::NullArray,
        b'*' => Reply::Array(items(input)?),
        b'~' => Reply::Set(items(input)?),
        b'%' => Reply::Map(items(input)?),
        b'p' => Reply::Pairs(items(input)?),
        _ => return None,
    })
}

fn pack(reply: &Reply) -> Bytes {
    let mut out = Vec::with_capacity(256);
    out.put_u8(FORMAT);
    put(&mut out, reply);
    out.into()
}

fn unpack(mut message: Bytes) -> Option<Reply> {
    message.try_get_u8().ok().filter(|it| *it == FORMAT)?;
    take(&mut message, DEPTH_MAX).filter(|_| message.is_empty())
}

fn list<T>(items: impl IntoIterator<Item = T>, reply: impl Fn(T) -> Reply) -> Reply {
    Reply::Array(items.into_iter().map(reply).collect())
}

fn items<T, C: FromIterator<T>>(reply: &Reply, item: impl Fn(&[Reply]) -> Option<T>) -> Option<C> {
    fields(reply)?.iter().map(|it| item(fields(it)?)).collect()
}

fn fields(reply: &Reply) -> Option<&[Reply]> {
    if let Reply::Array(fields) = reply {
        Some(fields)
    } else {
        None
    }
}

fn from_name((database, key): &Name, version: Option<u64>) -> Reply {
    let version = version.map(|it| Reply::Integer(it.cast_signed()));
    list(
        [Reply::Integer((*database).into()), Reply::Bulk(key.clone())]
            .into_iter()
            .chain(version),
        |it| it,
    )
}

fn to_database(number: i64) -> Option<u8> {
    u8::try_from(number).ok().filter(|it| *it < DATABASES)
}

fn to_name(fields: &[Reply]) -> Option<(Name, Option<u64>)> {
    let (database, key, version) = match fields {
        [Reply::Integer(database), Reply::Bulk(key)] => (database, key, None),
        [
            Reply::Integer(database),
            Reply::Bulk(key),
            Reply::Integer(it),
        ] => (database, key, Some(it.cast_unsigned())),
        _ => return None,
    };
    Some(((to_database(*database)?, key.clone()), version))
}

fn from_command(command: &Command) -> Reply {
    let script = match command.script.as_deref() {
        None => Reply::Null,
        Some(Ok(script)) => Reply::Array(Reply::strings([&script.sha, &script.source])),
        Some(Err(error)) => error.clone(),
    };
    Reply::Array(vec![Reply::Array(Reply::strings(&command.argv)), script])
}

fn to_command(command: &[Reply]) -> Option<Command> {
    let [argv, script] = command else {
        return None;
    };
    let string = |reply: &Reply| {
        if let Reply::Bulk(it) = reply {
            Some(it.clone())
        } else {
            None
        }
    };
    let mut command =
        Command::parse(fields(argv)?.iter().map(string).collect::<Option<_>>()?).ok()?;
    command.script = match (script, fields(script)) {
        (Reply::Null, _) => None,
        (_, Some([sha, source])) => Some(Box::new(Ok(Script {
            sha: string(sha)?,
            source: string(source)?,
        }))),
        (error, _) => Some(Box::new(Err(error.clone()))),
    };
    Some(command)
}

fn request(
    service: &str,
    database: u8,
    policy: Policy,
    ack: EntryAck,
    transaction: &Transaction<'_>,
) -> Reply {
    Reply::Array(vec![
        Reply::text(service),
        Reply::Integer(database.into()),
        Reply::Bulk(policy.name().into()),
        Reply::Boolean(ack == EntryAck::Disk),
        list(transaction.commands, from_command),
        list(transaction.watched, |it| from_name(it.0, *it.1)),
        list(&transaction.undeclared, |it| from_name(it, None)),
    ])
}

/// Returns `None` if the transaction is too large for a message.
pub(super) fn pack_request(scope: &Scope<'_>, transaction: &Transaction<'_>) -> Option<Bytes> {
    let name = &scope.service.name;
    let request = request(
        name,
        scope.database,
        scope.policy,
        scope.state.default_ack(name),
        transaction,
    );
    (request.held_bytes() <= MESSAGE_BYTES_MAX).then(|| pack(&request))
}

/// Returns `None` if the message is not understood, or if the service's settings differ on this node.
pub(super) fn unpack_request(
    state: KvState,
    message: &Bytes,
    deadline: Deadline,
) -> Option<Request> {
    let request = unpack(message.clone())?;
    let [
        Reply::Bulk(name),
        Reply::Integer(database),
        Reply::Bulk(policy),
        Reply::Boolean(is_disk),
        commands,
        watched,
        undeclared,
    ] = fields(&request)?
    else {
        return None;
    };
    let name = std::str::from_utf8(name).ok()?;
    let service = executor::service(&state, name)
        .ok()
        .filter(|it| !it.has_blocks)?;
    if (state.default_ack(name) == EntryAck::Disk) != *is_disk
        || state.cluster.services().domain(name, None).is_err()
    {
        return None;
    }
    Some(Request {
        commands: items(commands, to_command)?,
        watched: items(watched, to_name)?,
        undeclared: items(undeclared, |it| Some(to_name(it)?.0))?,
        scope: OwnedScope {
            service: std::sync::Arc::clone(service),
            policy: Policy::named(policy)?,
            database: to_database(*database)?,
            deadline,
            holder: None,
            state,
        },
    })
}

pub(super) fn pack_response(outcome: Outcome<Ended>) -> Bytes {
    pack(&match outcome {
        Ok(Ended::Replies {
            mut replies,
            lookups,
        }) => {
            replies.extend([lookups.0, lookups.1].map(|it| Reply::Integer(it.cast_signed())));
            Reply::Array(replies)
        }
        Ok(Ended::Cancelled) => Reply::NullArray,
        Ok(Ended::TooLarge) => Reply::Null,
        Ok(Ended::Undeclared(names)) => {
            Reply::Set(names.iter().map(|it| from_name(it, None)).collect())
        }
        Err(error) => error,
    })
}

pub(super) fn unpack_response(message: Bytes) -> Option<Outcome<Ended>> {
    Some(Ok(match unpack(message)? {
        Reply::Array(mut replies) => {
            let (Reply::Integer(misses), Reply::Integer(hits)) = (replies.pop()?, replies.pop()?)
            else {
                return None;
            };
            Ended::Replies {
                replies,
                lookups: (hits.cast_unsigned(), misses.cast_unsigned()),
            }
        }
        Reply::NullArray => Ended::Cancelled,
        Reply::Null => Ended::TooLarge,
        Reply::Set(names) => {
            Ended::Undeclared(items(&Reply::Array(names), |it| Some(to_name(it)?.0))?)
        }
        error @ Reply::Error(_) => return Some(Err(error)),
        _ => return None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes() -> [Outcome<Ended>; 5] {
        let texts = [
            Reply::Line,
            Reply::error_line,
            Reply::BigNumber,
            Reply::Verbatim,
        ]
        .map(|it| it("7".to_owned()));
        let lists = [Reply::Array, Reply::Set, Reply::Map, Reply::Pairs]
            .map(|it| it(vec![Reply::Null, Reply::NullArray]));
        let others = [
            Reply::Double(0.5),
            Reply::Boolean(true),
            Reply::Boolean(false),
            Reply::text("a"),
        ];
        let replies = [texts, lists, others].concat();
        [
            Ok(Ended::Replies {
                replies,
                lookups: (1, 2),
            }),
            Ok(Ended::Cancelled),
            Ok(Ended::TooLarge),
            Ok(Ended::Undeclared(vec![(3, "key".into())])),
            Err(Reply::error("no")),
        ]
    }

    #[test]
    fn format_1_is_encoded_as_its_golden_file() {
        let mut command = Command::parse(["evalsha", "sha", "0"].map(Bytes::from).into()).unwrap();
        command.script = Some(Box::new(Ok(Script {
            sha: "sha".into(),
            source: "return".into(),
        })));
        let (commands, watched) = ([command], Watched::from([((1, "key".into()), Some(9))]));
        let request = request(
            "name",
            2,
            Policy::AllKeys,
            EntryAck::Disk,
            &Transaction::new(2, &commands, &watched),
        );
        let messages = iter::once(pack(&request)).chain(outcomes().map(pack_response));
        let lines = Vec::from_iter(messages.map(|it| it.escape_ascii().to_string()));
        assert_eq!(
            lines.join("\n"),
            include_str!("forwarded-v1.txt").trim_end()
        );
    }

    #[test]
    fn responses_round_trip_and_truncated_ones_are_refused() {
        for (message, outcome) in outcomes().map(pack_response).into_iter().zip(outcomes()) {
            assert!(
                (0..message.len()).all(|length| unpack_response(message.slice(..length)).is_none())
            );
            assert_eq!(unpack_response(message), Some(outcome));
        }
    }
}
