//! The table of commands.

use super::command::Access::{Local, Read, Write};
use super::command::Keys::{All, Counted, First, Pairs, Script, Second, StoreCounted, Two, Zero};
use super::command::{Access, Command, Keys};
use super::data::{bits, hashes, keys, lists, sets, sorted, strings};
use super::snapshot::Snapshot;
use super::{Outcome, server};

/// Runs a command on a snapshot that has its keys.
pub(super) type Run = fn(&mut Snapshot, &Command) -> Outcome;

/// Commands with the same access and handler, each with its arity and key layout. The arity includes the name; a negative one is a
/// minimum. Commands without a handler need the connection or the cluster.
pub(super) type Group = (Access, Option<Run>, &'static [(&'static str, i8, Keys)]);

/// All commands, the most frequent first.
#[rustfmt::skip]
pub(super) const TABLE: &[Group] = &[
    (Read, Some(strings::run), &[
        ("get", 2, First), ("mget", -2, All), ("getrange", 4, First), ("strlen", 2, First), ("substr", 4, First),
    ]),
    (Write, Some(strings::run), &[
        ("set", -3, First), ("setex", 4, First), ("incr", 2, First), ("mset", -3, Pairs), ("append", 3, First),
        ("decr", 2, First), ("decrby", 3, First), ("getdel", 2, First), ("getex", -2, First), ("getset", 3, First),
        ("incrby", 3, First), ("incrbyfloat", 3, First), ("msetnx", -3, Pairs), ("psetex", 4, First), ("setnx", 3, First),
        ("setrange", 4, First),
    ]),
    (Read, Some(keys::run), &[
        ("exists", -2, All), ("expiretime", 2, First), ("memory", -2, Second), ("pexpiretime", 2, First), ("pttl", 2, First),
        ("touch", -2, All), ("ttl", 2, First), ("type", 2, First),
    ]),
    (Write, Some(keys::run), &[
        ("del", -2, All), ("copy", -3, Two), ("expire", -3, First), ("expireat", -3, First), ("move", 3, First),
        ("persist", 2, First), ("pexpire", -3, First), ("pexpireat", -3, First), ("rename", 3, Two), ("renamenx", 3, Two),
        ("unlink", -2, All),
    ]),
    (Read, Some(bits::run), &[("bitcount", -2, First), ("getbit", 3, First)]),
    (Write, Some(bits::run), &[("setbit", 4, First)]),
    (Read, Some(hashes::read), &[
        ("hexists", 3, First), ("hget", 3, First), ("hgetall", 2, First), ("hkeys", 2, First), ("hlen", 2, First),
        ("hmget", -3, First), ("hrandfield", -2, First), ("hscan", -3, First), ("hstrlen", 3, First), ("hvals", 2, First),
    ]),
    (Write, Some(hashes::write), &[
        ("hdel", -3, First), ("hincrby", 4, First), ("hincrbyfloat", 4, First), ("hmset", -4, First), ("hset", -4, First),
        ("hsetnx", 4, First),
    ]),
    (Read, Some(lists::read), &[("lindex", 3, First), ("llen", 2, First), ("lpos", -3, First), ("lrange", 4, First)]),
    (Write, Some(lists::write), &[
        ("linsert", 5, First), ("lmove", 5, Two), ("lmpop", -4, Counted), ("lpop", -2, First), ("lpush", -3, First),
        ("lpushx", -3, First), ("lrem", 4, First), ("lset", 4, First), ("ltrim", 4, First), ("rpop", -2, First),
        ("rpoplpush", 3, Two), ("rpush", -3, First), ("rpushx", -3, First),
    ]),
    (Read, Some(sets::read), &[
        ("scard", 2, First), ("sdiff", -2, All), ("sinter", -2, All), ("sintercard", -3, Counted), ("sismember", 3, First),
        ("smembers", 2, First), ("smismember", -3, First), ("srandmember", -2, First), ("sscan", -3, First), ("sunion", -2, All),
    ]),
    (Write, Some(sets::write), &[
        ("sadd", -3, First), ("sdiffstore", -3, All), ("sinterstore", -3, All), ("smove", 4, Two), ("spop", -2, First),
        ("srem", -3, First), ("sunionstore", -3, All),
    ]),
    (Read, Some(sorted::read), &[
        ("zcard", 2, First), ("zcount", 4, First), ("zdiff", -3, Counted), ("zinter", -3, Counted), ("zintercard", -3, Counted),
        ("zlexcount", 4, First), ("zmscore", -3, First), ("zrandmember", -2, First), ("zrange", -4, First),
        ("zrangebylex", -4, First), ("zrangebyscore", -4, First), ("zrank", -3, First), ("zrevrange", -4, First),
        ("zrevrangebylex", -4, First), ("zrevrangebyscore", -4, First), ("zrevrank", -3, First), ("zscan", -3, First),
        ("zscore", 3, First), ("zunion", -3, Counted),
    ]),
    (Write, Some(sorted::write), &[
        ("zadd", -4, First), ("zdiffstore", -4, StoreCounted), ("zincrby", 4, First), ("zinterstore", -4, StoreCounted),
        ("zmpop", -4, Counted), ("zpopmax", -2, First), ("zpopmin", -2, First), ("zrangestore", -5, Two), ("zrem", -3, First),
        ("zremrangebylex", 4, First), ("zremrangebyrank", 4, First), ("zremrangebyscore", 4, First),
        ("zunionstore", -4, StoreCounted),
    ]),
    (Read, None, &[
        ("cluster", -2, Zero), ("dbsize", 1, Zero), ("eval_ro", -3, Script), ("evalsha_ro", -3, Script), ("keys", 2, Zero),
        ("randomkey", 1, Zero), ("scan", -2, Zero), ("watch", -2, All),
    ]),
    (Write, None, &[
        ("eval", -3, Script), ("evalsha", -3, Script), ("flushall", -1, Zero), ("flushdb", -1, Zero), ("script", -2, Zero),
    ]),
    (Local, Some(server::on_snapshot), &[
        ("echo", 2, Zero), ("ping", -1, Zero), ("select", 2, Zero), ("time", 1, Zero), ("unwatch", 1, Zero),
    ]),
    (Local, None, &[
        ("auth", -2, Zero), ("client", -2, Zero), ("command", -1, Zero), ("config", -2, Zero), ("discard", 1, Zero),
        ("exec", 1, Zero), ("hello", -1, Zero), ("info", -1, Zero), ("multi", 1, Zero), ("quit", -1, Zero),
        ("readonly", 1, Zero), ("readwrite", 1, Zero),
    ]),
];
