//! The command table: each command's arity, keys and handler, and the commands that are refused by name.

mod bits;
mod connection;
mod expiry;
mod info;
pub mod keys;
mod multi;
pub mod numbers;
mod scan;
mod server;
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
    /// The first key, the last (-1: the last argument), and the step between keys. Zero if they have no fixed places.
    pub keys: [i64; 3],
    pub handler: Handler,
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

const fn spec(name: &'static str, arity: i64, keys: [i64; 3], handler: Handler) -> Spec {
    Spec { name, arity, keys, handler }
}

macro_rules! boxed {
    ($function:path) => {
        |client, args| Box::pin($function(client, args))
    };
}

/// The most frequent first.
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
    spec("command|getkeys", -3, NONE, Local(server::command_getkeys)),
];

/// What Kvorum lacks, and the commands for it.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "hashes",
        "hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget \
         hmset hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset \
         ltrim rpop rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "Redis sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop \
         srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount \
         zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem \
         zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan \
         zscore zunion zunionstore",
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

    /// The keys among arguments of the right number.
    pub fn keys_in<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        if self.is_eval() {
            return scripts::declared_keys(args).unwrap_or_default().iter().step_by(1);
        }
        let [first, last, step] = self.keys;
        let end = if last < 0 { args.len() } else { (last + first.min(1)) as usize };
        args[first as usize..end].iter().step_by(step.max(1) as usize)
    }
}

/// Finds a command, and checks the number of its arguments.
pub fn look_up(args: &[Bytes]) -> Result<&'static Spec> {
    let plain = COMMANDS.iter().find(|spec| args[0].eq_ignore_ascii_case(spec.name.as_bytes()));
    let spec = match plain.filter(|spec| !args[0].contains(&b'|') && (spec.name != "command" || args.len() == 1)) {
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
