//! The command table: each command's arity, keys and handler, and the commands that are refused by name.

mod bits;
mod connection;
mod doubles;
mod element_scan;
mod elements;
mod expiry;
mod hashes;
mod info;
pub mod keys;
mod lists;
mod multi;
pub mod numbers;
mod pops;
mod random;
mod ranges;
mod scan;
mod server;
mod set_algebra;
mod sets;
mod sort;
mod sorted_sets;
mod strings;

pub use expiry::uses_unix_time;
pub use scan::check_pattern;

use super::{
    client::Client,
    parse,
    pubsub::{self, listing, subscribe},
    reply::{Error, NOT_AN_INTEGER, OK, Result, shown},
    scripts, tracking,
    view::View,
};
use Handler::{Control, Local, Read, Script, Session, Waiting, Write};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::{sync::LazyLock, time::Duration};

/// Arguments include the command's name.
type Pure = fn(&mut View<'_>, &[Bytes]) -> Result;
type Async = for<'a> fn(&'a mut Client, &'a [Bytes]) -> BoxFuture<'a, Result>;

/// Only the first four kinds can be part of a transaction.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    Read(Pure),
    Write(Pure),
    /// Touches no key.
    Local(Pure),
    /// Runs on a thread of the script pool.
    Script,
    /// Reads or changes the connection's state.
    Session(fn(&mut Client, &[Bytes]) -> Result),
    /// The same, and calls the cluster.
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
    /// The first key, the last (-1: the last argument), and the step, of the keys with fixed places. Zero if none has.
    pub keys: [i64; 3],
    pub handler: Handler,
    is_collection: bool,
}

/// What a blocking pop waits for.
#[derive(Clone, Copy, Debug)]
pub struct Blocking<'a> {
    /// The keys that it pops from.
    pub keys: &'a [Bytes],
    /// `None` is for ever.
    pub timeout: Option<Duration>,
}

/// A call of a command.
#[derive(Clone, Debug)]
pub struct Command {
    pub spec: &'static Spec,
    /// With the command's name.
    pub args: Vec<Bytes>,
}

const NONE: [i64; 3] = [0, 0, 0];
const ONE: [i64; 3] = [1, 1, 1];
const TWO: [i64; 3] = [1, 2, 1];
const ALL: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];
const BEFORE_TIMEOUT: [i64; 3] = [1, -2, 1];

const fn spec(name: &'static str, arity: i64, keys: [i64; 3], handler: Handler) -> Spec {
    Spec { name, arity, keys, handler, is_collection: false }
}

const fn collection(name: &'static str, arity: i64, keys: [i64; 3], handler: Handler) -> Spec {
    Spec { name, arity, keys, handler, is_collection: true }
}

macro_rules! boxed {
    ($function:path) => {
        |client, args| Box::pin($function(client, args))
    };
}

pub static COMMANDS: &[Spec] = &[
    spec("get", 2, ONE, Read(strings::get)),
    spec("set", -3, ONE, Write(strings::set)),
    spec("incr", 2, ONE, Write(numbers::increment)),
    spec("incrby", 3, ONE, Write(numbers::increment)),
    spec("decr", 2, ONE, Write(numbers::increment)),
    spec("decrby", 3, ONE, Write(numbers::increment)),
    spec("evalsha", -3, NONE, Script),
    spec("eval", -3, NONE, Script),
    spec("del", -2, ALL, Write(keys::del)),
    spec("unlink", -2, ALL, Write(keys::del)),
    spec("mget", -2, ALL, Read(strings::mget)),
    spec("mset", -3, PAIRS, Write(strings::mset)),
    spec("msetnx", -3, PAIRS, Write(strings::mset)),
    spec("msetex", -4, NONE, Write(strings::msetex)),
    spec("setnx", 3, ONE, Write(strings::setnx)),
    spec("setex", 4, ONE, Write(strings::setex)),
    spec("psetex", 4, ONE, Write(strings::setex)),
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
    spec("setbit", 4, ONE, Write(bits::setbit)),
    spec("getbit", 3, ONE, Read(bits::getbit)),
    spec("bitcount", -2, ONE, Read(bits::bitcount)),
    spec("bitpos", -3, ONE, Read(bits::bitpos)),
    spec("bitop", -4, [2, -1, 1], Write(bits::bitop)),
    spec("bitfield", -2, ONE, Write(bits::bitfield)),
    spec("bitfield_ro", -2, ONE, Read(bits::bitfield)),
    spec("incrbyfloat", 3, ONE, Write(numbers::incrbyfloat)),
    spec("exists", -2, ALL, Read(keys::exists)),
    spec("touch", -2, ALL, Read(keys::exists)),
    spec("type", 2, ONE, Read(keys::type_of)),
    spec("rename", 3, TWO, Write(keys::rename)),
    spec("renamenx", 3, TWO, Write(keys::rename)),
    spec("copy", -3, TWO, Write(keys::copy)),
    spec("move", 3, ONE, Write(keys::move_to)),
    spec("expire", -3, ONE, Write(expiry::expire)),
    spec("pexpire", -3, ONE, Write(expiry::expire)),
    spec("expireat", -3, ONE, Write(expiry::expire)),
    spec("pexpireat", -3, ONE, Write(expiry::expire)),
    spec("persist", 2, ONE, Write(expiry::persist)),
    spec("ttl", 2, ONE, Read(expiry::ttl)),
    spec("pttl", 2, ONE, Read(expiry::ttl)),
    spec("expiretime", 2, ONE, Read(expiry::ttl)),
    spec("pexpiretime", 2, ONE, Read(expiry::ttl)),
    collection("hset", -4, ONE, Write(hashes::hset)),
    collection("hmset", -4, ONE, Write(hashes::hset)),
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
    collection("sunion", -2, ALL, Read(set_algebra::of_sets)),
    collection("sinter", -2, ALL, Read(set_algebra::of_sets)),
    collection("sdiff", -2, ALL, Read(set_algebra::of_sets)),
    collection("sunionstore", -3, ALL, Write(set_algebra::store_set)),
    collection("sinterstore", -3, ALL, Write(set_algebra::store_set)),
    collection("sdiffstore", -3, ALL, Write(set_algebra::store_set)),
    collection("sintercard", -3, NONE, Read(set_algebra::sintercard)),
    collection("zadd", -4, ONE, Write(sorted_sets::zadd)),
    collection("zincrby", 4, ONE, Write(sorted_sets::zadd)),
    collection("zrem", -3, ONE, Write(sorted_sets::zrem)),
    collection("zcard", 2, ONE, Read(sorted_sets::zcard)),
    collection("zscore", 3, ONE, Read(sorted_sets::zscore)),
    collection("zmscore", -3, ONE, Read(sorted_sets::zmscore)),
    collection("zrank", -3, ONE, Read(sorted_sets::zrank)),
    collection("zrevrank", -3, ONE, Read(sorted_sets::zrank)),
    collection("zpopmin", -2, ONE, Write(sorted_sets::zpop)),
    collection("zpopmax", -2, ONE, Write(sorted_sets::zpop)),
    collection("zmpop", -4, NONE, Write(pops::zmpop)),
    collection("bzpopmin", -3, BEFORE_TIMEOUT, Write(pops::bzpop)),
    collection("bzpopmax", -3, BEFORE_TIMEOUT, Write(pops::bzpop)),
    collection("bzmpop", -5, NONE, Write(pops::zmpop)),
    collection("zrandmember", -2, ONE, Read(random::zrandmember)),
    collection("zscan", -3, ONE, Read(element_scan::zscan)),
    collection("zrange", -4, ONE, Read(ranges::zrange)),
    collection("zrangebyscore", -4, ONE, Read(ranges::zrange)),
    collection("zrangebylex", -4, ONE, Read(ranges::zrange)),
    collection("zrevrange", -4, ONE, Read(ranges::zrange)),
    collection("zrevrangebyscore", -4, ONE, Read(ranges::zrange)),
    collection("zrevrangebylex", -4, ONE, Read(ranges::zrange)),
    collection("zrangestore", -5, TWO, Write(ranges::zrangestore)),
    collection("zcount", 4, ONE, Read(ranges::zcount)),
    collection("zlexcount", 4, ONE, Read(ranges::zcount)),
    collection("zremrangebyrank", 4, ONE, Write(ranges::zremrange)),
    collection("zremrangebyscore", 4, ONE, Write(ranges::zremrange)),
    collection("zremrangebylex", 4, ONE, Write(ranges::zremrange)),
    collection("zunion", -3, NONE, Read(set_algebra::of_sorted_sets)),
    collection("zinter", -3, NONE, Read(set_algebra::of_sorted_sets)),
    collection("zdiff", -3, NONE, Read(set_algebra::of_sorted_sets)),
    collection("zunionstore", -4, ONE, Write(set_algebra::store_sorted_set)),
    collection("zinterstore", -4, ONE, Write(set_algebra::store_sorted_set)),
    collection("zdiffstore", -4, ONE, Write(set_algebra::store_sorted_set)),
    collection("zintercard", -3, NONE, Read(set_algebra::zintercard)),
    collection("lpush", -3, ONE, Write(lists::push)),
    collection("rpush", -3, ONE, Write(lists::push)),
    collection("lpushx", -3, ONE, Write(lists::push)),
    collection("rpushx", -3, ONE, Write(lists::push)),
    collection("lpop", -2, ONE, Write(lists::pop)),
    collection("rpop", -2, ONE, Write(lists::pop)),
    collection("lmove", 5, TWO, Write(lists::lmove)),
    collection("rpoplpush", 3, TWO, Write(lists::rpoplpush)),
    collection("lmpop", -4, NONE, Write(pops::lmpop)),
    collection("blpop", -3, BEFORE_TIMEOUT, Write(pops::blpop)),
    collection("brpop", -3, BEFORE_TIMEOUT, Write(pops::blpop)),
    collection("blmove", 6, TWO, Write(pops::blmove)),
    collection("brpoplpush", 4, TWO, Write(pops::brpoplpush)),
    collection("blmpop", -5, NONE, Write(pops::lmpop)),
    collection("llen", 2, ONE, Read(lists::llen)),
    collection("lindex", 3, ONE, Read(lists::lindex)),
    collection("lset", 4, ONE, Write(lists::lset)),
    collection("lrange", 4, ONE, Read(lists::lrange)),
    collection("ltrim", 4, ONE, Write(lists::ltrim)),
    collection("lpos", -3, ONE, Read(lists::lpos)),
    collection("lrem", 4, ONE, Write(lists::lrem)),
    collection("linsert", 5, ONE, Write(lists::linsert)),
    collection("sort", -2, ONE, Write(sort::sort)),
    collection("sort_ro", -2, ONE, Read(sort::sort)),
    spec("multi", 1, NONE, Session(multi::multi)),
    spec("exec", 1, NONE, Control(boxed!(multi::exec))),
    spec("discard", 1, NONE, Control(boxed!(multi::discard))),
    spec("watch", -2, ALL, Waiting(boxed!(multi::watch))),
    spec("unwatch", 1, NONE, Local(|_, _| Ok(OK))),
    spec("evalsha_ro", -3, NONE, Script),
    spec("eval_ro", -3, NONE, Script),
    spec("script|load", 3, NONE, Script),
    spec("script|exists", -3, NONE, Script),
    spec("script|flush", -2, NONE, Script),
    spec("script|kill", 2, NONE, Session(scripts::kill)),
    spec("scan", -2, NONE, Waiting(boxed!(scan::scan))),
    spec("keys", 2, NONE, Waiting(boxed!(scan::keys))),
    spec("randomkey", 1, NONE, Waiting(boxed!(scan::randomkey))),
    spec("dbsize", 1, NONE, Waiting(boxed!(scan::dbsize))),
    spec("flushdb", -1, NONE, Waiting(boxed!(scan::flush))),
    spec("flushall", -1, NONE, Waiting(boxed!(scan::flush))),
    spec("ping", -1, NONE, Local(connection::ping)),
    spec("echo", 2, NONE, Local(connection::ping)),
    spec("select", 2, NONE, Local(keys::select)),
    spec("hello", -1, NONE, Waiting(boxed!(connection::hello))),
    spec("auth", -2, NONE, Waiting(boxed!(connection::auth))),
    spec("quit", -1, NONE, Control(boxed!(connection::quit))),
    spec("reset", 1, NONE, Control(boxed!(connection::reset))),
    spec("readonly", 1, NONE, Local(|_, _| Ok(OK))),
    spec("readwrite", 1, NONE, Local(|_, _| Ok(OK))),
    spec("publish", 3, NONE, Local(pubsub::publish)),
    spec("spublish", 3, NONE, Local(pubsub::publish)),
    spec("subscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe))),
    spec("psubscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe))),
    spec("ssubscribe", -2, NONE, Waiting(boxed!(subscribe::subscribe))),
    spec("unsubscribe", -1, NONE, Session(subscribe::unsubscribe)),
    spec("punsubscribe", -1, NONE, Session(subscribe::unsubscribe)),
    spec("sunsubscribe", -1, NONE, Session(subscribe::unsubscribe)),
    spec("pubsub|channels", -2, NONE, Waiting(boxed!(listing::channels))),
    spec("pubsub|shardchannels", -2, NONE, Waiting(boxed!(listing::channels))),
    spec("pubsub|numsub", -2, NONE, Waiting(boxed!(listing::numsub))),
    spec("pubsub|shardnumsub", -2, NONE, Waiting(boxed!(listing::numsub))),
    spec("pubsub|numpat", 2, NONE, Waiting(boxed!(listing::numpat))),
    spec("pubsub|help", 2, NONE, Session(listing::help)),
    spec("client|id", 2, NONE, Session(connection::id)),
    spec("client|info", 2, NONE, Session(connection::info)),
    spec("client|getname", 2, NONE, Session(connection::getname)),
    spec("client|setname", 3, NONE, Session(connection::setname)),
    spec("client|setinfo", 4, NONE, Session(connection::setinfo)),
    spec("client|reply", 3, NONE, Session(connection::reply)),
    spec("client|no-evict", 3, NONE, Local(connection::no_evict)),
    spec("client|no-touch", 3, NONE, Local(connection::no_evict)),
    spec("client|tracking", -3, NONE, Waiting(boxed!(tracking::commands::tracking))),
    spec("client|caching", 3, NONE, Session(tracking::commands::caching)),
    spec("client|getredir", 2, NONE, Session(tracking::commands::getredir)),
    spec("client|trackinginfo", 2, NONE, Session(tracking::commands::trackinginfo)),
    spec("acl|whoami", 2, NONE, Session(connection::whoami)),
    spec("info", -1, NONE, Waiting(boxed!(info::info))),
    spec("time", 1, NONE, Local(server::time)),
    spec("role", 1, NONE, Local(server::role)),
    spec("wait", 3, NONE, Waiting(boxed!(server::wait))),
    spec("waitaof", 4, NONE, Waiting(boxed!(server::wait))),
    spec("config|get", -3, NONE, Local(server::config_get)),
    spec("command", 1, NONE, Local(server::command_info)),
    spec("command|info", -2, NONE, Local(server::command_info)),
    spec("command|count", 2, NONE, Local(|_, _| Ok(server::top_level().len().into()))),
    spec("command|list", 2, NONE, Local(server::command_list)),
    spec("command|getkeys", -3, NONE, Local(keys::command_getkeys)),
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

/// The same in upper and lower case.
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
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    ("HyperLogLogs", "pfadd pfcount pfdebug pfmerge pfselftest"),
    (
        "geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch \
         geosearchstore",
    ),
    ("functions and modules (use EVAL)", "fcall fcall_ro function module"),
    ("Redis's storage format", "dump memory migrate object restore restore-asking"),
    (
        "Redis's administration (use kvctl)",
        "asking bgrewriteaof bgsave clusterscan commandlog debug failover lastsave latency lolwut monitor psync \
         replconf replicaof save shutdown slaveof slowlog swapdb sync",
    ),
];

impl Spec {
    pub fn is_write(&self) -> bool {
        matches!(self.handler, Write(_))
    }

    /// Whether it is `EVAL` or one of its variants.
    pub fn is_eval(&self) -> bool {
        matches!(self.handler, Script) && self.name.starts_with("eval")
    }

    /// Whether it is a command of hashes, sets, sorted sets or lists.
    pub fn is_collection(&self) -> bool {
        self.is_collection
    }

    /// `None` unless it is a blocking pop.
    pub fn blocking<'a>(&self, args: &'a [Bytes]) -> Option<Result<Blocking<'a>>> {
        pops::blocking(self.name, args)
    }

    /// The keys among arguments of the right number.
    pub fn keys_in<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let [first, last, step] = self.keys;
        let end = if last < 0 { args.len() as i64 + last + 1 } else { last + first.min(1) };
        let fixed = args[first as usize..end as usize].iter().step_by(step.max(1) as usize);
        let movable = self.movable_keys(args).unwrap_or_default();
        fixed.chain(movable.iter().step_by(if self.name == "msetex" { 2 } else { 1 }))
    }

    /// The keys whose places depend on other arguments; in `MSETEX`, with their values. `None` if their number is bad.
    fn movable_keys<'a>(&self, args: &'a [Bytes]) -> Option<&'a [Bytes]> {
        let counted = |at: usize, step: usize| -> Option<&'a [Bytes]> {
            let count = usize::try_from(parse::integer(&args[at])?).ok().filter(|count| *count > 0)?;
            args[at + 1..].get(..count.checked_mul(step)?)
        };
        match self.name {
            "sintercard" | "zunion" | "zinter" | "zdiff" | "zintercard" | "lmpop" | "zmpop" => counted(1, 1),
            "zunionstore" | "zinterstore" | "zdiffstore" | "blmpop" | "bzmpop" => counted(2, 1),
            "msetex" => counted(1, 2),
            "sort" => Some(sort::target(args)),
            _ if self.is_eval() => Some(scripts::declared_keys(args).unwrap_or_default()),
            _ => Some(&[]),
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

/// A command's name or an option, in lower case.
pub fn keyword(argument: &Bytes) -> String {
    shown(argument).to_ascii_lowercase()
}

pub fn integer(argument: &Bytes) -> Result<i64> {
    parse::integer(argument).ok_or(NOT_AN_INTEGER)
}
