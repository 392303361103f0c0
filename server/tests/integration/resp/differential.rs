//! Sends the same seeded random commands to Kvorum and to Valkey, and compares the replies.
//!
//! `KVORUM_TEST_SEED` chooses another sequence, and `KVORUM_TEST_ROUNDS` a longer one.

use super::{Redis, start, strings, typed::start_typed, valkey::Valkey};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use std::collections::BTreeSet;

/// Commands in which a word in lower case stands for a random one of `CHOICES`, and `n?` for one or none.
const TEMPLATES: &str = "
    GET key | GET key | GET key | SET key value | SET key value | SET key number | SET key number | INCR key | DECR key
    SET key value flag? flag? ttl? | SET key value ttl flag? | SET key value IFEQ value flag? | SETNX key value
    SETEX key seconds value | PSETEX key ms value | SETEX key badtime value | GETSET key value | GETDEL key
    GETEX key ttl? | GETEX key PERSIST ttl? | DELIFEQ key value | APPEND key value | STRLEN key | INCRBY key number
    DECRBY key number | SETRANGE key offset value | GETRANGE key offset offset | SUBSTR key offset number
    MGET key key key? | MSET key value key value key? | MSETNX key value key value
    MSETEX 2 key value key value flag? ttl?
    DEL key key? key? | UNLINK key | EXISTS key key key? | TOUCH key key | TYPE key | RENAME key key | RENAMENX key key
    COPY key key copy? copy? | MOVE key db | SELECT db | LCS key key lcs? lcs? | TTL key | PTTL key | PERSIST key
    EXPIRETIME key | PEXPIRETIME key | EXPIRE key seconds when? when? | PEXPIRE key ms when? | EXPIREAT key unix when?
    PEXPIREAT key unixms when? | EXPIRE key badtime when? | INCRBYFLOAT f float | SET f float | GET f | PING value?
    ECHO value | UNWATCH | name key? key? key? | NOSUCH key value";

/// These cannot be part of a transaction in Kvorum, or end one.
const OUTSIDE_MULTI: &str = "
    KEYS pattern | KEYS pattern | DBSIZE | EXEC | DISCARD | CLIENT SETNAME value | CLIENT GETNAME | CLIENT GETREDIR
    CLIENT TRACKINGINFO | CLIENT CACHING yes | CLIENT SETINFO LIB-NAME value | CLIENT TRACKING on PREFIX a | HELLO 4
    SCAN x | SCAN 0 COUNT badtime? MATCH | FLUSHDB x | CONFIG GET databases | CLUSTER INFO | CLIENT NO-EVICT on";

/// Strings are compared as text, so `BITFIELD_RO` shows the bytes that are not UTF-8.
const BITS: &str = "
    SETBIT key bitoffset bit | SETBIT key bitoffset bit | GETBIT key bitoffset | GETBIT key 4294967295 | STRLEN key
    BITCOUNT key bound? | BITCOUNT key bound bound unit? | BITPOS key bit bound? | BITPOS key bit bound bound unit?
    BITOP operator key key key? key? | BITOP NOT key key | BITFIELD key field? field? field? | BITFIELD key field field
    BITFIELD key OVERFLOW overflow SET type place addend INCRBY type place addend | BITFIELD_RO key field? field?
    BITFIELD_RO key GET i64 #0 GET i64 #1 GET i64 #2 | BITFIELD key SET i64 0 -1 | SET key value | DEL key
    SETEX key seconds value | TTL key | bitname key? key?";

const CHOICES: &[(&str, &str)] = &[
    ("key", "a,b,c,ab,key:1,key:2,k*y,ü"),
    ("value", "x,hello,yellow,mellow-fellow,\"\",7,12,007,é\r\nb"),
    ("number", "0,1,-1,5,-17,9223372036854775807,-9223372036854775808,9223372036854775808,007,-0,+1,1.5,x,\"\""),
    ("float", "1,-2,0.5,-0.25,1.125,.5,3.,1e2,2.5E-1,+4,x,nan,\"\",1e"),
    ("offset", "0,1,2,5,20,-1,-2,-5,-100,x"),
    ("flag", "NX,XX,GET,nx,KEEPTTL,WRONG"),
    ("ttl", "EX seconds,PX ms,EXAT unix,PXAT unixms,EXAT 1,EX badtime,PX,KEEPTTL"),
    ("badtime", "0,-1,x,9223372036854775807"),
    ("when", "NX,XX,GT,LT,gt,WRONG"),
    ("copy", "REPLACE,DB db,WRONG"),
    ("db", "0,1,0,1,99,-1,x"),
    ("lcs", "LEN,IDX,IDX WITHMATCHLEN,MINMATCHLEN 2,WRONG"),
    ("pattern", "*,a*,?,??,key:[12],key:[^1],[a-c],[c-a]*,k\\*y,k*y*,*:*,[ab,*b"),
    ("bit", "0,1,0,1,0,1,0,1,2,-1,x"),
    ("bitoffset", "0,1,6,7,8,9,15,23,40,100,-1,x,#1,4294967296"),
    ("bound", "0,0,1,2,3,7,9,17,63,500,-1,-1,-2,-9,-20,-500,-600,x,9223372036854775807"),
    ("unit", "BIT,BIT,bit,BYTE,WRONG,BIT BIT"),
    ("operator", "AND,OR,XOR,and,NOT,WRONG"),
    ("field", "GET type place,GET type place,SET type place addend,INCRBY type place addend,OVERFLOW overflow,GET u8"),
    ("type", "u1,u2,u8,u8,u13,u63,i1,i5,i8,i8,i32,i63,i64,i64,u64,i0,I8"),
    ("place", "0,0,0,1,5,8,13,70,#0,#1,#2,-1,#x"),
    ("addend", "0,1,-1,3,100,-100,127,128,-129,255,256,9223372036854775807,-4611686018427387904,x"),
    ("overflow", "WRAP,SAT,SAT,FAIL,fail,WRONG"),
    ("bitname", "SETBIT,GETBIT,BITCOUNT,BITPOS,BITOP,BITFIELD,BITFIELD_RO"),
    ("name", "GET,SET,MSET,INCR,DEL,TTL,APPEND,RENAME,GETRANGE,EXISTS,ECHO,PING,TYPE,COPY"),
];

/// The commands of a text, between bars and line ends.
pub fn split_commands(text: &str) -> Vec<&str> {
    text.split(['|', '\n']).map(str::trim).filter(|command| !command.is_empty()).collect()
}

/// A few hundred of these do not fit into the row of a collection.
pub fn long_element(number: u64) -> String {
    format!("e{number:_<60}")
}

pub struct Generator {
    pub rng: SmallRng,
    choices: &'static [(&'static str, &'static str)],
    /// Times to live in days. Each is used once, so that no comparison of two depends on a millisecond.
    days: BTreeSet<u64>,
    now_s: u64,
}

impl Generator {
    pub fn new(seed: u64, choices: &'static [(&'static str, &'static str)], now_s: u64) -> Self {
        Generator { rng: SmallRng::seed_from_u64(seed), choices, days: BTreeSet::new(), now_s }
    }

    fn command(&mut self, templates: &str) -> String {
        let template = *split_commands(templates).choose(&mut self.rng).unwrap();
        self.expand(template)
    }

    pub fn expand(&mut self, template: &str) -> String {
        let words: Vec<String> = template.split(' ').filter_map(|word| self.word(word)).collect();
        words.join(" ")
    }

    fn word(&mut self, word: &str) -> Option<String> {
        let name = word.trim_end_matches('?');
        let Some((_, choices)) = self.choices.iter().find(|(known, _)| *known == name) else {
            return Some(match word {
                "seconds" => self.seconds().to_string(),
                "ms" => (self.seconds() * 1_000).to_string(),
                "unix" => (self.now_s + self.seconds()).to_string(),
                "unixms" => ((self.now_s + self.seconds()) * 1_000).to_string(),
                "long" => long_element(self.rng.random_range(0..700)),
                literal => literal.to_owned(),
            });
        };
        let choice = *choices.split(',').collect::<Vec<_>>().choose(&mut self.rng).unwrap();
        (name == word || self.rng.random_bool(0.5)).then(|| self.expand(choice))
    }

    fn seconds(&mut self) -> u64 {
        loop {
            let days = self.rng.random_range(10..30_000);
            if self.days.insert(days) || self.days.len() > 20_000 {
                return days * 86_400;
            }
        }
    }

    /// Commands that are sent as one pipeline.
    fn round(&mut self) -> Vec<String> {
        let kind = self.rng.random_range(0..100);
        let count = self.rng.random_range(1..8);
        let templates = match kind {
            0 => "FLUSHDB | FLUSHDB ASYNC",
            1..10 => OUTSIDE_MULTI,
            10..15 => "GET key | GET key | GET key",
            15..25 => "SET key number | INCR key | INCRBY key number | DEL key key | MSET key number key value",
            _ => TEMPLATES,
        };
        let mut commands: Vec<String> =
            (0..count * (1 + usize::from(kind < 25))).map(|_| self.command(templates)).collect();
        if kind >= 70 {
            let watch = self.command("WATCH key key? | UNWATCH");
            let before = [watch, self.command(TEMPLATES), self.command(TEMPLATES), "MULTI".to_owned()];
            let after = [self.command("PING | PING | PING | PING | PING | PING | MULTI | WATCH a")];
            commands =
                [&before[..], &commands, &after, &[self.command("EXEC | EXEC | EXEC | EXEC | DISCARD")]].concat();
        }
        commands
    }

    /// The same, of bit operations.
    fn bit_round(&mut self) -> Vec<String> {
        let mut commands: Vec<String> = (0..20).map(|_| self.command(BITS)).collect();
        if self.rng.random_bool(0.5) {
            commands.insert(0, "MULTI".to_owned());
            commands.push("EXEC".to_owned());
        }
        commands
    }
}

/// Keys may come in any order, and times differ by as long as the two servers took.
fn is_same(command: &str, ours: &str, theirs: &str) -> bool {
    if command.starts_with("KEYS") {
        return BTreeSet::from_iter(ours.split(' ')) == BTreeSet::from_iter(theirs.split(' '));
    }
    let time = |word: &str| word.strip_prefix(':')?.parse::<u64>().ok().filter(|it| (800_000..1 << 50).contains(it));
    let is_close = |(ours, theirs)| time(ours).zip(time(theirs)).is_some_and(|(it, other)| it.abs_diff(other) < 60_000);
    let may_have_times = ["TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "EXEC"].iter().any(|it| command.starts_with(it));
    let mut words = ours.split(' ').zip(theirs.split(' '));
    let has_same_shape = ours.split(' ').count() == theirs.split(' ').count();
    ours == theirs || (may_have_times && has_same_shape && words.all(|pair| pair.0 == pair.1 || is_close(pair)))
}

pub fn setting(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn random_commands_get_the_replies_of_valkey() {
    let cluster = start(3).await;
    let valkey = Valkey::start(&cluster);
    let seed = setting("KVORUM_TEST_SEED", 1);
    let rounds = setting("KVORUM_TEST_ROUNDS", 150);
    for (node, protocol) in [(0, 2), (1, 3)] {
        let mut theirs = valkey.connect().await;
        let mut ours = Redis::connect(&cluster.nodes[node], 0);
        for redis in [&mut ours, &mut theirs] {
            redis.expect(&format!("HELLO {protocol}"), if protocol == 2 { "*14" } else { "%7" });
        }
        let now_s = strings(&theirs.call("TIME"))[0].parse().unwrap();
        let mut generator = Generator::new(seed * 10 + protocol, CHOICES, now_s);
        for round in 0..rounds + rounds / 3 {
            let commands = if round < rounds { generator.round() } else { generator.bit_round() };
            let replies = ours.pipeline(&commands).into_iter().zip(theirs.pipeline(&commands));
            for (command, (ours, theirs)) in commands.iter().zip(replies) {
                assert!(
                    is_same(command, &ours, &theirs),
                    "seed {seed}, RESP{protocol}, round {round}: {command:?} gave {ours:?}, and {theirs:?} in Valkey, \
                     in {commands:?}"
                );
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn random_commands_in_a_typed_keyspace_get_the_replies_of_valkey() {
    let cluster = start_typed(3).await;
    let valkey = Valkey::start(&cluster);
    let seed = setting("KVORUM_TEST_SEED", 1);
    let mut theirs = valkey.connect().await;
    let mut ours = Redis::connect(&cluster.nodes[0], 0);
    let mut generator = Generator::new(seed, CHOICES, strings(&theirs.call("TIME"))[0].parse().unwrap());
    let rounds = setting("KVORUM_TEST_ROUNDS", 150);
    for round in 0..rounds + rounds / 10 {
        let mut commands = if round < rounds { generator.round() } else { generator.bit_round() };
        // These need consensus, or a second database.
        commands
            .retain(|it| !["WATCH", "SELECT", "MOVE"].iter().any(|name| it.starts_with(name)) && !it.contains(" DB "));
        let replies = ours.pipeline(&commands).into_iter().zip(theirs.pipeline(&commands));
        for (command, (ours, theirs)) in commands.iter().zip(replies) {
            let context = format!("seed {seed}, round {round}, in {commands:?}");
            assert!(is_same(command, &ours, &theirs), "{command:?} gave {ours:?}, and {theirs:?} in Valkey: {context}");
        }
    }
}
