//! The command table: each command's arity, keys, handler and flags, and the commands that are refused by name.

mod connection;
mod info;
mod listing;
mod multi;
mod scan;
mod server;

use super::{
    client::Client,
    client_list,
    scripts::{self, ScriptCommand, Source},
    subscribe, tracking,
};
use crate::{
    commands::{
        Access::{ReadOnly, ReadWrite},
        Blocking, bits, element_scan,
        expiry::{
            self,
            TimeForm::{Millis, Seconds, UnixMillis, UnixSeconds},
        },
        hashes, keys, keyword, lists,
        numbers::{
            self,
            Sign::{self, Minus, Plus},
        },
        pops::{self, Wait},
        random,
        ranges::{self, By, Form},
        set_algebra::{
            self,
            Operator::{Difference, Intersection, Union},
        },
        sets, sort, sorted_sets,
        streams::{
            self,
            reads::{Reader, StreamRead},
        },
        strings,
    },
    parse,
    publication::Kind::{Channel, Pattern, Shard},
    pubsub,
    reply::{Error, OK, Result, shown},
    view::View,
};
use Handler::{Control, Local, Read, Script, Session, Waiting, Write};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_collections::End::{Back, Front};
use scan::Flush;
use std::sync::LazyLock;

/// Arguments include the command's name.
type Pure = fn(&mut View<'_>, &[Bytes]) -> Result;
type Async = for<'a> fn(&'a mut Client, &'a [Bytes]) -> BoxFuture<'a, Result>;
type ParseWait = fn(&[Bytes]) -> Result<Blocking<'_>>;

/// Only the first four kinds can be part of a transaction.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    Read(Pure),
    Write(Pure),
    /// Touches no key.
    Local(Pure),
    /// Runs on a thread of the script pool.
    Script(ScriptCommand),
    /// Reads or changes the connection's state.
    Session(fn(&mut Client, &[Bytes]) -> Result),
    /// As `Session`, but asynchronous, so that the handler can call the cluster.
    Waiting(Async),
    /// Runs at once, also inside `MULTI`, and authenticates by itself.
    Control(Async),
}

#[derive(Debug)]
pub struct Spec {
    /// In lower case; a subcommand follows its command and a bar.
    pub name: &'static str,
    /// The number of arguments with the name; if negative, the least number.
    pub arity: i64,
    pub keys: Keys,
    pub handler: Handler,
    pub shortcut: Shortcut,
    /// Set for a blocking pop, and for the reads of streams that take `BLOCK`.
    pub blocking: Option<ParseWait>,
    flag: Option<Flag>,
    is_collection: bool,
}

/// Which arguments are keys.
#[derive(Clone, Copy, Debug)]
pub struct Keys {
    /// The first of the keys with fixed places. All three numbers are zero if there is none.
    pub first: i64,
    /// -1 is the last argument.
    pub last: i64,
    pub step: i64,
    movable: Movable,
}

/// The keys whose places depend on other arguments.
#[derive(Clone, Copy, Debug)]
enum Movable {
    None,
    /// The argument at index `at` is the number of keys. The keys follow it, `step` arguments apart.
    Counted {
        at: usize,
        step: usize,
    },
    SortTarget,
    ScriptKeys,
    /// The first half of the arguments after `STREAMS`.
    Streams(Reader),
}

/// How a command outside `MULTI` can join its neighbours in a pipeline, instead of being a transaction of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortcut {
    None,
    Get,
    /// A blind write, unless an option makes the command read.
    Put,
    Add(Sign),
    Delete,
    /// The command may join the batch of collection commands before it.
    Expire,
    Publish,
}

/// What sets a few commands apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// A subscriber may send the command in RESP2.
    WhileSubscribed,
    /// The command needs no credentials.
    SignsIn,
    /// The command runs even while the node's grants are stale. If it were refused, the commands that follow it in a
    /// pipeline could run outside their transaction.
    OpensTransaction,
    /// With more keys than a transaction takes, the command runs in parts.
    ManyKeys,
    /// The command changes a string without copying it.
    EditsInPlace,
    /// The command compares an expiry with the node's time.
    ReadsTtl,
    /// The command takes, returns or stores a Unix time.
    UnixTime,
    /// A script may not call the command, as in Redis.
    NoScript,
    /// The command may visit any key of a database, which is not supported in scripts.
    WholeDatabase,
    /// The command writes no key, but a read-only script may not call it.
    SideEffect,
}

/// A call of a command.
#[derive(Clone, Debug)]
pub struct Command {
    pub spec: &'static Spec,
    /// With the command's name.
    pub args: Vec<Bytes>,
}

const NONE: Keys = Keys::fixed(0, 0, 0);
const ONE: Keys = Keys::fixed(1, 1, 1);
const AFTER_SUBCOMMAND: Keys = Keys::fixed(2, 2, 1);
const TWO: Keys = Keys::fixed(1, 2, 1);
const ALL: Keys = Keys::fixed(1, -1, 1);
const PAIRS: Keys = Keys::fixed(1, -1, 2);
const BEFORE_TIMEOUT: Keys = Keys::fixed(1, -2, 1);
const COUNTED: Keys = Keys { movable: Movable::Counted { at: 1, step: 1 }, ..NONE };
const COUNTED_PAIRS: Keys = Keys { movable: Movable::Counted { at: 1, step: 2 }, ..NONE };
const COUNTED_AFTER_TIMEOUT: Keys = Keys { movable: Movable::Counted { at: 2, step: 1 }, ..NONE };
const ONE_AND_COUNTED: Keys = Keys { movable: Movable::Counted { at: 2, step: 1 }, ..ONE };
const ONE_AND_TARGET: Keys = Keys { movable: Movable::SortTarget, ..ONE };
const DECLARED: Keys = Keys { movable: Movable::ScriptKeys, ..NONE };

impl Keys {
    const fn fixed(first: i64, last: i64, step: i64) -> Keys {
        Keys { first, last, step, movable: Movable::None }
    }

    const fn streams(reader: Reader) -> Keys {
        Keys { movable: Movable::Streams(reader), ..NONE }
    }
}

const fn spec(name: &'static str, arity: i64, keys: Keys, handler: Handler) -> Spec {
    Spec { name, arity, keys, handler, shortcut: Shortcut::None, blocking: None, flag: None, is_collection: false }
}

const fn collection(name: &'static str, arity: i64, keys: Keys, handler: Handler) -> Spec {
    Spec { is_collection: true, ..spec(name, arity, keys, handler) }
}

/// A handler that several commands share, with the last argument that selects this one.
macro_rules! with {
    ($function:path, $variant:expr) => {
        |target, args| $function(target, args, $variant)
    };
}

macro_rules! boxed {
    ($function:path $(, $variant:expr)?) => {
        |client, args| Box::pin($function(client, args $(, $variant)?))
    };
}

pub static COMMANDS: &[Spec] = &[
    spec("get", 2, ONE, Read(strings::get)).shortcut(Shortcut::Get),
    spec("set", -3, ONE, Write(strings::set)).shortcut(Shortcut::Put),
    spec("incr", 2, ONE, Write(with!(numbers::increment, Plus))).shortcut(Shortcut::Add(Plus)),
    spec("incrby", 3, ONE, Write(with!(numbers::increment, Plus))).shortcut(Shortcut::Add(Plus)),
    spec("decr", 2, ONE, Write(with!(numbers::increment, Minus))).shortcut(Shortcut::Add(Minus)),
    spec("decrby", 3, ONE, Write(with!(numbers::increment, Minus))).shortcut(Shortcut::Add(Minus)),
    spec("evalsha", -3, DECLARED, Script(ScriptCommand::Eval(Source::Digest, ReadWrite))),
    spec("eval", -3, DECLARED, Script(ScriptCommand::Eval(Source::Text, ReadWrite))),
    spec("del", -2, ALL, Write(keys::del)).shortcut(Shortcut::Delete).flag(Flag::ManyKeys),
    spec("unlink", -2, ALL, Write(keys::del)).shortcut(Shortcut::Delete).flag(Flag::ManyKeys),
    spec("mget", -2, ALL, Read(strings::mget)).flag(Flag::ManyKeys),
    spec("mset", -3, PAIRS, Write(strings::mset)).shortcut(Shortcut::Put),
    spec("msetnx", -3, PAIRS, Write(strings::msetnx)),
    spec("msetex", -4, COUNTED_PAIRS, Write(strings::msetex)).shortcut(Shortcut::Put),
    spec("setnx", 3, ONE, Write(strings::setnx)),
    spec("setex", 4, ONE, Write(with!(strings::setex, Seconds))).shortcut(Shortcut::Put),
    spec("psetex", 4, ONE, Write(with!(strings::setex, Millis))).shortcut(Shortcut::Put),
    spec("getset", 3, ONE, Write(strings::getset)),
    spec("getdel", 2, ONE, Write(strings::getdel)),
    spec("getex", -2, ONE, Write(strings::getex)),
    spec("delifeq", 3, ONE, Write(strings::delifeq)),
    spec("append", 3, ONE, Write(strings::append)),
    spec("setrange", 4, ONE, Write(strings::setrange)),
    spec("getrange", 4, ONE, Read(strings::getrange)),
    spec("substr", 4, ONE, Read(strings::getrange)),
    spec("strlen", 2, ONE, Read(strings::strlen)),
    spec("lcs", -3, TWO, Read(strings::lcs)),
    spec("setbit", 4, ONE, Write(bits::setbit)).flag(Flag::EditsInPlace),
    spec("getbit", 3, ONE, Read(bits::getbit)),
    spec("bitcount", -2, ONE, Read(bits::bitcount)),
    spec("bitpos", -3, ONE, Read(bits::bitpos)),
    spec("bitop", -4, Keys::fixed(2, -1, 1), Write(bits::bitop)),
    spec("bitfield", -2, ONE, Write(with!(bits::bitfield, ReadWrite))).flag(Flag::EditsInPlace),
    spec("bitfield_ro", -2, ONE, Read(with!(bits::bitfield, ReadOnly))),
    spec("incrbyfloat", 3, ONE, Write(numbers::incrbyfloat)),
    spec("exists", -2, ALL, Read(keys::exists)).flag(Flag::ManyKeys),
    spec("touch", -2, ALL, Read(keys::exists)).flag(Flag::ManyKeys),
    spec("type", 2, ONE, Read(keys::type_of)),
    spec("object|encoding", 3, AFTER_SUBCOMMAND, Read(keys::encoding)),
    spec("rename", 3, TWO, Write(keys::rename)),
    spec("renamenx", 3, TWO, Write(keys::renamenx)),
    spec("copy", -3, TWO, Write(keys::copy)),
    spec("move", 3, ONE, Write(keys::move_to)),
    spec("expire", -3, ONE, Write(with!(expiry::expire, Seconds))).shortcut(Shortcut::Expire),
    spec("pexpire", -3, ONE, Write(with!(expiry::expire, Millis))).shortcut(Shortcut::Expire),
    spec("expireat", -3, ONE, Write(with!(expiry::expire, UnixSeconds)))
        .shortcut(Shortcut::Expire)
        .flag(Flag::UnixTime),
    spec("pexpireat", -3, ONE, Write(with!(expiry::expire, UnixMillis)))
        .shortcut(Shortcut::Expire)
        .flag(Flag::UnixTime),
    spec("persist", 2, ONE, Write(expiry::persist)),
    spec("ttl", 2, ONE, Read(with!(expiry::ttl, Seconds))).flag(Flag::ReadsTtl),
    spec("pttl", 2, ONE, Read(with!(expiry::ttl, Millis))).flag(Flag::ReadsTtl),
    spec("expiretime", 2, ONE, Read(with!(expiry::ttl, UnixSeconds))),
    spec("pexpiretime", 2, ONE, Read(with!(expiry::ttl, UnixMillis))),
    collection("hset", -4, ONE, Write(hashes::hset)),
    collection("hmset", -4, ONE, Write(hashes::hmset)),
    collection("hsetnx", 4, ONE, Write(hashes::hsetnx)),
    collection("hget", 3, ONE, Read(hashes::hget)),
    collection("hmget", -3, ONE, Read(hashes::hmget)),
    collection("hexists", 3, ONE, Read(hashes::hexists)),
    collection("hstrlen", 3, ONE, Read(hashes::hstrlen)),
    collection("hlen", 2, ONE, Read(hashes::hlen)),
    collection("hgetall", 2, ONE, Read(hashes::hgetall)),
    collection("hkeys", 2, ONE, Read(hashes::hkeys)),
    collection("hvals", 2, ONE, Read(hashes::hvals)),
    collection("hdel", -3, ONE, Write(hashes::hdel)),
    collection("hgetdel", -5, ONE, Write(hashes::hgetdel)),
    collection("hincrby", 4, ONE, Write(hashes::hincrby)),
    collection("hincrbyfloat", 4, ONE, Write(hashes::hincrbyfloat)),
    collection("hrandfield", -2, ONE, Read(random::hrandfield)),
    collection("hscan", -3, ONE, Read(element_scan::hscan)),
    collection("sadd", -3, ONE, Write(sets::sadd)),
    collection("srem", -3, ONE, Write(sets::srem)),
    collection("scard", 2, ONE, Read(sets::scard)),
    collection("sismember", 3, ONE, Read(sets::sismember)),
    collection("smismember", -3, ONE, Read(sets::smismember)),
    collection("smembers", 2, ONE, Read(sets::smembers)),
    collection("smove", 4, TWO, Write(sets::smove)),
    collection("spop", -2, ONE, Write(random::spop)),
    collection("srandmember", -2, ONE, Read(random::srandmember)),
    collection("sscan", -3, ONE, Read(element_scan::sscan)),
    collection("sunion", -2, ALL, Read(with!(set_algebra::of_sets, Union))),
    collection("sinter", -2, ALL, Read(with!(set_algebra::of_sets, Intersection))),
    collection("sdiff", -2, ALL, Read(with!(set_algebra::of_sets, Difference))),
    collection("sunionstore", -3, ALL, Write(with!(set_algebra::store_set, Union))),
    collection("sinterstore", -3, ALL, Write(with!(set_algebra::store_set, Intersection))),
    collection("sdiffstore", -3, ALL, Write(with!(set_algebra::store_set, Difference))),
    collection("sintercard", -3, COUNTED, Read(set_algebra::sintercard)),
    collection("zadd", -4, ONE, Write(sorted_sets::zadd)),
    collection("zincrby", 4, ONE, Write(sorted_sets::zincrby)),
    collection("zrem", -3, ONE, Write(sorted_sets::zrem)),
    collection("zcard", 2, ONE, Read(sorted_sets::zcard)),
    collection("zscore", 3, ONE, Read(sorted_sets::zscore)),
    collection("zmscore", -3, ONE, Read(sorted_sets::zmscore)),
    collection("zrank", -3, ONE, Read(with!(sorted_sets::zrank, Front))),
    collection("zrevrank", -3, ONE, Read(with!(sorted_sets::zrank, Back))),
    collection("zpopmin", -2, ONE, Write(with!(sorted_sets::zpop, Front))),
    collection("zpopmax", -2, ONE, Write(with!(sorted_sets::zpop, Back))),
    collection("zmpop", -4, COUNTED, Write(with!(pops::zmpop, Wait::Never))),
    collection("bzpopmin", -3, BEFORE_TIMEOUT, Write(with!(pops::bzpop, Front))).blocks(pops::wait_for_any),
    collection("bzpopmax", -3, BEFORE_TIMEOUT, Write(with!(pops::bzpop, Back))).blocks(pops::wait_for_any),
    collection("bzmpop", -5, COUNTED_AFTER_TIMEOUT, Write(with!(pops::zmpop, Wait::Timeout)))
        .blocks(pops::wait_for_sorted_sets),
    collection("zrandmember", -2, ONE, Read(random::zrandmember)),
    collection("zscan", -3, ONE, Read(element_scan::zscan)),
    collection("zrange", -4, ONE, Read(with!(ranges::zrange, Form::General))),
    collection("zrangebyscore", -4, ONE, Read(with!(ranges::zrange, Form::Fixed(By::Score, Front)))),
    collection("zrangebylex", -4, ONE, Read(with!(ranges::zrange, Form::Fixed(By::Member, Front)))),
    collection("zrevrange", -4, ONE, Read(with!(ranges::zrange, Form::Fixed(By::Rank, Back)))),
    collection("zrevrangebyscore", -4, ONE, Read(with!(ranges::zrange, Form::Fixed(By::Score, Back)))),
    collection("zrevrangebylex", -4, ONE, Read(with!(ranges::zrange, Form::Fixed(By::Member, Back)))),
    collection("zrangestore", -5, TWO, Write(ranges::zrangestore)),
    collection("zcount", 4, ONE, Read(with!(ranges::zcount, By::Score))),
    collection("zlexcount", 4, ONE, Read(with!(ranges::zcount, By::Member))),
    collection("zremrangebyrank", 4, ONE, Write(with!(ranges::zremrange, By::Rank))),
    collection("zremrangebyscore", 4, ONE, Write(with!(ranges::zremrange, By::Score))),
    collection("zremrangebylex", 4, ONE, Write(with!(ranges::zremrange, By::Member))),
    collection("zunion", -3, COUNTED, Read(with!(set_algebra::of_sorted_sets, Union))),
    collection("zinter", -3, COUNTED, Read(with!(set_algebra::of_sorted_sets, Intersection))),
    collection("zdiff", -3, COUNTED, Read(with!(set_algebra::of_sorted_sets, Difference))),
    collection("zunionstore", -4, ONE_AND_COUNTED, Write(with!(set_algebra::store_sorted_set, Union))),
    collection("zinterstore", -4, ONE_AND_COUNTED, Write(with!(set_algebra::store_sorted_set, Intersection))),
    collection("zdiffstore", -4, ONE_AND_COUNTED, Write(with!(set_algebra::store_sorted_set, Difference))),
    collection("zintercard", -3, COUNTED, Read(set_algebra::zintercard)),
    collection("lpush", -3, ONE, Write(with!(lists::push, Front))),
    collection("rpush", -3, ONE, Write(with!(lists::push, Back))),
    collection("lpushx", -3, ONE, Write(with!(lists::pushx, Front))),
    collection("rpushx", -3, ONE, Write(with!(lists::pushx, Back))),
    collection("lpop", -2, ONE, Write(with!(lists::pop, Front))),
    collection("rpop", -2, ONE, Write(with!(lists::pop, Back))),
    collection("lmove", 5, TWO, Write(lists::lmove)),
    collection("rpoplpush", 3, TWO, Write(lists::rpoplpush)),
    collection("lmpop", -4, COUNTED, Write(with!(pops::lmpop, Wait::Never))),
    collection("blpop", -3, BEFORE_TIMEOUT, Write(with!(pops::blpop, Front))).blocks(pops::wait_for_any),
    collection("brpop", -3, BEFORE_TIMEOUT, Write(with!(pops::blpop, Back))).blocks(pops::wait_for_any),
    collection("blmove", 6, TWO, Write(pops::blmove)).blocks(pops::wait_to_move),
    collection("brpoplpush", 4, TWO, Write(pops::brpoplpush)).blocks(pops::wait_for_first),
    collection("blmpop", -5, COUNTED_AFTER_TIMEOUT, Write(with!(pops::lmpop, Wait::Timeout)))
        .blocks(pops::wait_for_lists),
    collection("llen", 2, ONE, Read(lists::llen)),
    collection("lindex", 3, ONE, Read(lists::lindex)),
    collection("lset", 4, ONE, Write(lists::lset)),
    collection("lrange", 4, ONE, Read(lists::lrange)),
    collection("ltrim", 4, ONE, Write(lists::ltrim)),
    collection("lpos", -3, ONE, Read(lists::lpos)),
    collection("lrem", 4, ONE, Write(lists::lrem)),
    collection("linsert", 5, ONE, Write(lists::linsert)),
    collection("sort", -2, ONE_AND_TARGET, Write(with!(sort::sort, ReadWrite))),
    collection("sort_ro", -2, ONE, Read(with!(sort::sort, ReadOnly))),
    collection("xadd", -5, ONE, Write(streams::entries::xadd)).flag(Flag::UnixTime),
    collection("xlen", 2, ONE, Read(streams::entries::xlen)),
    collection("xrange", -4, ONE, Read(with!(streams::entries::xrange, Front))),
    collection("xrevrange", -4, ONE, Read(with!(streams::entries::xrange, Back))),
    collection("xdel", -3, ONE, Write(streams::entries::xdel)),
    collection("xtrim", -4, ONE, Write(streams::entries::xtrim)),
    collection("xsetid", -3, ONE, Write(streams::entries::xsetid)),
    collection("xread", -4, Keys::streams(Reader::Single), Read(streams::reads::xread))
        .blocks(|args| streams::reads::wait(args, Reader::Single)),
    collection("xreadgroup", -7, Keys::streams(Reader::Group), Write(streams::reads::xreadgroup))
        .blocks(|args| streams::reads::wait(args, Reader::Group))
        .flag(Flag::UnixTime),
    collection("xack", -4, ONE, Write(streams::pending::xack)),
    collection("xpending", -3, ONE, Read(streams::pending::xpending)).flag(Flag::UnixTime),
    collection("xclaim", -6, ONE, Write(streams::pending::xclaim)).flag(Flag::UnixTime),
    collection("xautoclaim", -6, ONE, Write(streams::pending::xautoclaim)).flag(Flag::UnixTime),
    collection("xgroup|create", -5, AFTER_SUBCOMMAND, Write(streams::groups::create)),
    collection("xgroup|setid", -5, AFTER_SUBCOMMAND, Write(streams::groups::setid)),
    collection("xgroup|destroy", 4, AFTER_SUBCOMMAND, Write(streams::groups::destroy)),
    collection("xgroup|createconsumer", 5, AFTER_SUBCOMMAND, Write(streams::groups::createconsumer))
        .flag(Flag::UnixTime),
    collection("xgroup|delconsumer", 5, AFTER_SUBCOMMAND, Write(streams::groups::delconsumer)),
    spec("xgroup|help", 2, NONE, Local(streams::groups::help)),
    collection("xinfo|stream", -3, AFTER_SUBCOMMAND, Read(streams::info::of_stream)),
    collection("xinfo|groups", 3, AFTER_SUBCOMMAND, Read(streams::info::of_groups)),
    collection("xinfo|consumers", 4, AFTER_SUBCOMMAND, Read(streams::info::of_consumers)).flag(Flag::UnixTime),
    spec("xinfo|help", 2, NONE, Local(streams::info::help)),
    spec("multi", 1, NONE, Session(multi::multi)).flag(Flag::OpensTransaction),
    spec("exec", 1, NONE, Control(boxed!(multi::exec))),
    spec("discard", 1, NONE, Control(boxed!(multi::discard))),
    spec("watch", -2, ALL, Waiting(boxed!(multi::watch))).flag(Flag::OpensTransaction),
    spec("unwatch", 1, NONE, Local(|_, _| Ok(OK))).flag(Flag::NoScript),
    spec("evalsha_ro", -3, DECLARED, Script(ScriptCommand::Eval(Source::Digest, ReadOnly))),
    spec("eval_ro", -3, DECLARED, Script(ScriptCommand::Eval(Source::Text, ReadOnly))),
    spec("script|load", 3, NONE, Script(ScriptCommand::Load)),
    spec("script|exists", -3, NONE, Script(ScriptCommand::Exists)),
    spec("script|flush", -2, NONE, Script(ScriptCommand::Flush)),
    spec("script|kill", 2, NONE, Waiting(boxed!(scripts::kill))),
    spec("scan", -2, NONE, Waiting(boxed!(scan::scan))).flag(Flag::WholeDatabase),
    spec("keys", 2, NONE, Waiting(boxed!(scan::keys))),
    spec("randomkey", 1, NONE, Waiting(boxed!(scan::randomkey))).flag(Flag::WholeDatabase),
    spec("dbsize", 1, NONE, Waiting(boxed!(scan::dbsize))).flag(Flag::WholeDatabase),
    spec("flushdb", -1, NONE, Waiting(boxed!(scan::flush, Flush::Selected))).flag(Flag::WholeDatabase),
    spec("flushall", -1, NONE, Waiting(boxed!(scan::flush, Flush::All))).flag(Flag::WholeDatabase),
    spec("ping", -1, NONE, Local(connection::ping)),
    spec("echo", 2, NONE, Local(connection::ping)),
    spec("select", 2, NONE, Local(keys::select)),
    spec("hello", -1, NONE, Waiting(boxed!(connection::hello))).flag(Flag::SignsIn),
    spec("auth", -2, NONE, Waiting(boxed!(connection::auth))).flag(Flag::SignsIn),
    spec("quit", -1, NONE, Control(boxed!(connection::quit))).flag(Flag::WhileSubscribed),
    spec("reset", 1, NONE, Control(boxed!(connection::reset))).flag(Flag::WhileSubscribed),
    spec("readonly", 1, NONE, Local(|_, _| Ok(OK))),
    spec("readwrite", 1, NONE, Local(|_, _| Ok(OK))),
    spec("publish", 3, NONE, Local(with!(pubsub::publish, Channel))).shortcut(Shortcut::Publish).flag(Flag::SideEffect),
    spec("spublish", 3, NONE, Local(with!(pubsub::publish, Shard))).shortcut(Shortcut::Publish).flag(Flag::SideEffect),
    spec("subscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe, Channel))).flag(Flag::WhileSubscribed),
    spec("psubscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe, Pattern))).flag(Flag::WhileSubscribed),
    spec("ssubscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe, Shard))).flag(Flag::WhileSubscribed),
    spec("unsubscribe", -1, NONE, Session(with!(subscribe::unsubscribe, Channel))).flag(Flag::WhileSubscribed),
    spec("punsubscribe", -1, NONE, Session(with!(subscribe::unsubscribe, Pattern))).flag(Flag::WhileSubscribed),
    spec("sunsubscribe", -1, NONE, Session(with!(subscribe::unsubscribe, Shard))).flag(Flag::WhileSubscribed),
    spec("pubsub|channels", -2, NONE, Waiting(boxed!(listing::channels, Channel))),
    spec("pubsub|shardchannels", -2, NONE, Waiting(boxed!(listing::channels, Shard))),
    spec("pubsub|numsub", -2, NONE, Waiting(boxed!(listing::numsub, Channel))),
    spec("pubsub|shardnumsub", -2, NONE, Waiting(boxed!(listing::numsub, Shard))),
    spec("pubsub|numpat", 2, NONE, Waiting(boxed!(listing::numpat))),
    spec("pubsub|help", 2, NONE, Session(listing::help)),
    spec("client|id", 2, NONE, Session(connection::id)),
    spec("client|info", 2, NONE, Session(connection::info)),
    spec("client|list", -2, NONE, Session(client_list::list)),
    spec("client|getname", 2, NONE, Session(connection::getname)),
    spec("client|setname", 3, NONE, Session(connection::setname)),
    spec("client|setinfo", 4, NONE, Session(connection::setinfo)),
    spec("client|reply", 3, NONE, Session(connection::reply)),
    spec("client|no-evict", 3, NONE, Local(connection::no_evict)).flag(Flag::NoScript),
    spec("client|no-touch", 3, NONE, Session(connection::no_touch)),
    spec("client|tracking", -3, NONE, Waiting(boxed!(tracking::commands::tracking))),
    spec("client|caching", 3, NONE, Session(tracking::commands::caching)),
    spec("client|getredir", 2, NONE, Session(tracking::commands::getredir)),
    spec("client|trackinginfo", 2, NONE, Session(tracking::commands::trackinginfo)),
    spec("acl|whoami", 2, NONE, Session(connection::whoami)),
    spec("info", -1, NONE, Waiting(boxed!(info::info))),
    spec("time", 1, NONE, Local(server::time)).flag(Flag::UnixTime),
    spec("role", 1, NONE, Local(server::role)).flag(Flag::NoScript),
    spec("wait", 3, NONE, Waiting(boxed!(server::wait))),
    spec("waitaof", 4, NONE, Waiting(boxed!(server::wait))),
    spec("config|get", -3, NONE, Local(server::config_get)).flag(Flag::NoScript),
    spec("command", 1, NONE, Local(server::command_info)),
    spec("command|info", -2, NONE, Local(server::command_info)),
    spec("command|count", 2, NONE, Local(|_, _| Ok(server::top_level().len().into()))),
    spec("command|list", 2, NONE, Local(server::command_list)),
    spec("command|getkeys", -3, NONE, Local(server::command_getkeys)),
];

const BUCKETS: usize = 512;
/// The start of a name that its hash covers.
const HASHED_BYTES_MAX: usize = 16;

/// A hash table of `COMMANDS` without the subcommands.
static BY_NAME: LazyLock<Vec<Vec<&'static Spec>>> = LazyLock::new(|| {
    let mut buckets = vec![Vec::new(); BUCKETS];
    for spec in COMMANDS.iter().filter(|spec| !spec.name.contains('|')) {
        buckets[bucket_of(spec.name.as_bytes())].push(spec);
    }
    buckets
});

/// The bucket of a command's name, which does not depend on letter case.
fn bucket_of(name: &[u8]) -> usize {
    let mut hash = 0_usize;
    for byte in name.iter().take(HASHED_BYTES_MAX) {
        hash = hash.wrapping_mul(31).wrapping_add(usize::from(byte.to_ascii_lowercase()));
    }
    hash % BUCKETS
}

/// What Kvorum lacks, and the commands for it.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "the expiry of hash fields (use EXPIRE on the key)",
        "hexpire hexpireat hexpiretime hgetex hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl",
    ),
    ("HyperLogLogs", "pfadd pfcount pfdebug pfmerge pfselftest"),
    (
        "geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch \
         geosearchstore",
    ),
    ("functions and modules (use EVAL)", "fcall fcall_ro function module"),
    ("Redis's storage format", "dump memory migrate restore restore-asking"),
    (
        "Redis's administration (use kvctl)",
        "asking bgrewriteaof bgsave clusterscan commandlog debug failover lastsave latency lolwut monitor psync \
         replconf replicaof save shutdown slaveof slowlog swapdb sync",
    ),
];

impl Spec {
    const fn shortcut(self, shortcut: Shortcut) -> Spec {
        Spec { shortcut, ..self }
    }

    const fn blocks(self, parse: ParseWait) -> Spec {
        Spec { blocking: Some(parse), ..self }
    }

    const fn flag(self, flag: Flag) -> Spec {
        assert!(self.flag.is_none(), "a command has one flag at most");
        Spec { flag: Some(flag), ..self }
    }

    pub fn has(&self, flag: Flag) -> bool {
        self.flag == Some(flag)
    }

    pub fn is_write(&self) -> bool {
        matches!(self.handler, Write(_))
    }

    /// Whether it is `EVAL` or one of its variants.
    pub fn is_eval(&self) -> bool {
        matches!(self.handler, Script(ScriptCommand::Eval(..)))
    }

    /// Whether it is a script that may write, or a write. Clients may contend for their keys.
    pub fn may_contend(&self) -> bool {
        matches!(self.handler, Script(ScriptCommand::Eval(_, ReadWrite))) || self.is_write()
    }

    /// Whether it is a command of hashes, sets, sorted sets, lists or streams.
    /// Its name as users write it.
    pub fn shown_name(&self) -> String {
        self.name.to_uppercase().replace('|', " ")
    }

    pub fn is_collection(&self) -> bool {
        self.is_collection
    }

    /// Whether a call waits if it finds nothing, outside `MULTI` and scripts.
    pub fn may_block(&self, args: &[Bytes]) -> bool {
        match self.keys.movable {
            Movable::Streams(reader) => StreamRead::parse(args, reader).is_ok_and(|read| read.may_block),
            _ => self.blocking.is_some(),
        }
    }

    /// Whether a call takes or returns a Unix time, which only a node that knows the time can convert.
    pub fn uses_unix_time(&self, args: &[Bytes]) -> bool {
        let is_option = |arg: &Bytes| arg.eq_ignore_ascii_case(b"exat") || arg.eq_ignore_ascii_case(b"pxat");
        self.has(Flag::UnixTime) || args.iter().skip(2).any(is_option)
    }

    /// The keys among arguments of the right number.
    pub fn keys_in<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let Keys { first, last, step, movable } = self.keys;
        let end = if last < 0 { args.len() as i64 + last + 1 } else { last + first.min(1) };
        let fixed = args[first as usize..end as usize].iter().step_by(step.max(1) as usize);
        let movable_step = if let Movable::Counted { step, .. } = movable { step } else { 1 };
        fixed.chain(self.movable_keys(args).unwrap_or_default().iter().step_by(movable_step))
    }

    /// The keys whose places depend on other arguments; in `MSETEX`, with their values. `None` if their number is bad.
    fn movable_keys<'a>(&self, args: &'a [Bytes]) -> Option<&'a [Bytes]> {
        match self.keys.movable {
            Movable::None => Some(&[]),
            Movable::Counted { at, step } => {
                let count = usize::try_from(parse::integer(&args[at])?).ok().filter(|count| *count > 0)?;
                args[at + 1..].get(..count.checked_mul(step)?)
            }
            Movable::SortTarget => Some(sort::target(args)),
            Movable::ScriptKeys => Some(scripts::declared_keys(args).unwrap_or_default()),
            Movable::Streams(reader) => Some(StreamRead::parse(args, reader).ok()?.keys),
        }
    }
}

/// Finds a command, and checks the number of its arguments.
pub fn look_up(args: &[Bytes]) -> Result<&'static Spec> {
    let bucket = &BY_NAME[bucket_of(&args[0])];
    let plain = bucket.iter().copied().find(|spec| args[0].eq_ignore_ascii_case(spec.name.as_bytes()));
    let spec = match plain.filter(|spec| spec.name != "command" || args.len() == 1) {
        Some(spec) => spec,
        None => look_up_subcommand(args)?,
    };
    let count = args.len() as i64;
    if count == spec.arity || (spec.arity < 0 && count >= -spec.arity) {
        Ok(spec)
    } else {
        Err(Error::arity(spec.name))
    }
}

fn look_up_subcommand(args: &[Bytes]) -> Result<&'static Spec> {
    let name = keyword(&args[0]);
    let subcommand = |spec: &'static Spec| Some((spec.name.strip_prefix(&name)?.strip_prefix('|')?, spec));
    let subcommands: Vec<_> = COMMANDS.iter().filter_map(subcommand).collect();
    if subcommands.is_empty() {
        return Err(unknown(&name, args));
    }
    let wanted = args.get(1).ok_or_else(|| Error::arity(&name))?;
    let found = subcommands.iter().find(|(name, _)| wanted.eq_ignore_ascii_case(name.as_bytes()));
    found.map(|(_, spec)| *spec).ok_or_else(|| {
        let known = subcommands.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        Error::new(format!("unknown subcommand '{}'. Kvorum has {name} {known}.", shown(wanted)))
    })
}

fn unknown(name: &str, args: &[Bytes]) -> Error {
    if name == "cluster" {
        return Error::fixed("This instance has cluster support disabled");
    }
    if let Some((lacking, _)) = UNSUPPORTED.iter().find(|(_, names)| names.split(' ').any(|known| known == name)) {
        return Error::new(format!("unknown command '{}': Kvorum does not support {lacking}", shown(&args[0])));
    }
    let mut start = String::new();
    for argument in &args[1..] {
        let Some(room @ 1..) = 128_usize.checked_sub(start.len()) else { break };
        start += &format!("'{}' ", shown(&argument[..argument.len().min(room)]));
    }
    Error::new(format!("unknown command '{}', with args beginning with: {start}", shown(&args[0])))
}
