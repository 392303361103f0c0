//! Sends the same commands on hashes, sets, sorted sets and lists to Kvorum and to Valkey, and compares the replies.
//!
//! `KVORUM_TEST_SEED` chooses other random arguments, and `KVORUM_TEST_PASSES` repeats them more often.

use super::{
    Redis,
    differential::{Generator, long_element, setting, split_commands},
    encode, start, strings,
    typed::start_typed,
    valkey::Valkey,
};
use rand::seq::SliceRandom as _;
use std::io::{BufRead as _, Read as _};

/// The order of errors, the forms of numbers, and other cases that random commands seldom meet.
const CASES: &str = r#"
    SET str x | HSET h a 1 t x f 1.5 i inf | RPUSH l a b c | SADD s a b | ZADD z 1 a 2 b 3 c | ZADD i inf a
    HSET str a 1 b | HINCRBY str a x | HINCRBY h t 1 | HINCRBY h a 9223372036854775807 | HINCRBYFLOAT h t 1
    HINCRBYFLOAT str a inf | HINCRBYFLOAT h a nan | HINCRBYFLOAT h i 1 | HINCRBYFLOAT h f 0.1 | HGETDEL str FIELDS 2 a
    HGETDEL h FIELDS x a | HGETDEL h FIELDS 2 t t | HRANDFIELD h x y | HRANDFIELD h 1 WITHVALUES x | HRANDFIELD str 0
    HRANDFIELD h -9223372036854775808 | HRANDFIELD no 4611686018427387904 WITHVALUES | HSCAN str x | HSCAN no 0 WRONG
    HSCAN str 0 WRONG | HSCAN h 0 COUNT 0 | HSCAN h 0 COUNT x | HSCAN h 0 NOSCORES | HSCAN h 0 TYPE string | HSCAN h -1
    HSCAN h 0 MATCH | HSCAN h 5 | SSCAN s 0 NOVALUES | ZSCAN z 0 NOVALUES | SCAN 0 NOVALUES | SCAN 0 TYPE x
    SCAN 0 TYPE hash | SCAN 0 TYPE ZSET | SCAN 0 TYPE string | SCAN 0 TYPE list | SCAN 0 TYPE set | SCAN 0 TYPE stream
    LPOP l 0 | LPOP no 0 | LPOP l 1 2 | LPOP str x | LPOP str 0 | LINDEX no x | LINDEX str x | LINDEX l x | LSET no x v
    LSET l x v | LRANGE str x 1 | LRANGE l -9223372036854775808 9223372036854775807 | LREM l -9223372036854775808 a
    LINSERT str x a b | LPOS l a RANK 0 | LPOS l a RANK 9223372036854775807 | LPOS l a RANK | LPOS str a x
    LMOVE no str LEFT LEFT | LMOVE l str LEFT LEFT | LMOVE str l x LEFT | LMPOP 2 l LEFT | LMPOP 2 no str LEFT
    LMPOP 1 l LEFT COUNT 1 COUNT 1 | LMPOP 9223372036854775807 l LEFT | LMPOP 2 l str LEFT | BLPOP str x | BLPOP l inf
    BLPOP l 9223372036854775 | BLPOP l -inf | BLPOP no l -0.0001 | BLMOVE l l x LEFT x | BLMPOP x 0 l LEFT
    RPUSH one a | EXPIREAT one 4102444800 | RPOPLPUSH one one | LMOVE one one LEFT LEFT | EXPIRETIME one | SPOP one
    SPOP s 1 2 | SPOP str 0 | SPOP no | SADD lone a | SRANDMEMBER lone | SPOP lone | EXISTS lone | SRANDMEMBER s 1 2
    SMOVE no str a | SMOVE s str zz | SMOVE s s a | SINTER no str | SDIFF no str | SINTERCARD 2 s | SINTERCARD 1 str x
    ZADD z NX XX 1 | ZADD z NX XX GT x a | ZADD z GT LT 1 a | ZADD z INCR 1 a 2 b | ZADD str x a | ZADD z INCR GT 0 a
    ZINCRBY i -inf a | ZADD i INCR NX -inf a | ZINCRBY z NX a | ZADD d CH 1 a 2 a 2 a | ZADD d GT CH 5 b 4 b 6 b
    ZADD f 1e400 a | ZADD f 1e-400 a | ZADD f "" a | ZADD f 0x10 a | ZADD f 1e a | ZADD f nan a | ZADD f +-1 a
    ZADD f 5e-324 a 0e999 b .5 c 5. d +INFINITY e 1e18 f 1e19 g 0.1 h 0.00001 i 0.00001234 j 1e-7 k 1.5e300 l -0 m
    ZADD f 1234567890123456789012 n 4611686018427387904 o 9223372036854775807 p 12345.1234567 q 1700000000.123456 r
    ZINCRBY f 0.2 h | ZRANGE f 0 -1 WITHSCORES | ZSCAN f 0 | ZCOUNT z ( 3 | ZCOUNT z "" 3 | ZCOUNT z -1e400 1e400
    ZCOUNT f -0 0 | ZCOUNT f (-0 1 | ZCOUNT str x 1 | ZRANGE z 0 1 LIMIT 1 -1 | ZRANGE z 0 1 LIMIT 0 -2
    ZRANGE z x y BYLEX WITHSCORES | ZRANGE z 0 1 BYSCORE BYLEX | ZRANGE z 0 1 REV REV | ZRANGE z 0 1 LIMIT x
    ZREVRANGE z 0 1 BYSCORE | ZRANGEBYSCORE z x 1 REV | ZRANGESTORE d z 0 1 WITHSCORES | ZRANGESTORE d no 0 1 | EXISTS d
    ZRANK z a WITHSCORE x | ZRANK str a x | ZPOPMIN z 1 2 | ZPOPMIN str 0 | ZRANDMEMBER z 9223372036854775807 WITHSCORES
    ZUNION 0 z | ZINTERSTORE d -1 z | ZUNION x z | ZUNION 2 z | ZUNION 1 str x | ZUNION 2 z s WEIGHTS x
    ZDIFF 1 z WEIGHTS 1 | ZRANGE z 0 9 BYSCORE LIMIT -1 1 | ZREVRANGEBYSCORE z 9 0 LIMIT -1 -1
    ZINTERCARD 1 z WITHSCORES | ZINTER 1 z LIMIT 1 | ZUNIONSTORE d 1 z WITHSCORES | ZUNION 1 i WEIGHTS 0 WITHSCORES
    ZINTER 2 i i WEIGHTS 1 0 WITHSCORES | ZINTER 2 i i WEIGHTS 1 0 AGGREGATE MIN WITHSCORES
    ZUNION 2 i i WEIGHTS 1 0 AGGREGATE MIN WITHSCORES | ZUNION 2 i i WEIGHTS 1 -1 WITHSCORES
    RPUSH n 3 1 2 10 1.0 | MSET w_1 4 w_2 3 w_3 x o_1 one | HSET h_1 f 9 | HSET h_2 f 8 | SORT n
    SORT n DESC LIMIT -1 3 | SORT h | SORT str x
    SORT n BY w_* | SORT n BY h_*->f | SORT n BY w_* ALPHA DESC LIMIT 0 3 | SORT n BY nosort BY w_*
    SORT n GET o_* GET # GET h_*->f GET x GET h_*-> GET h_* GET o_*->f | SORT n GET o_* STORE d | LRANGE d 0 -1
    SORT no STORE d | EXISTS d | SORT_RO n STORE d | SORT s BY nosort DESC STORE d | LRANGE d 0 -1 | SORT n LIMIT 1 x
    GET h | MGET h str | SET h 1 GET | SET h 1 IFEQ x | SET h 1 NX | SETNX h 1 | MSETNX h 1 | GETSET h 1 | GETDEL h
    GETEX h | GETEX h EX 0 | DELIFEQ h 1 | APPEND h 1 | STRLEN h | SETRANGE h 0 "" | GETRANGE h x 1 | GETRANGE h 0 1
    LCS str h WRONG | INCR h | DECRBY h x | INCRBYFLOAT h x | SETBIT h 1 2 | SETBIT h 1 1 | GETBIT h 1 | BITCOUNT h
    BITPOS h 1 | BITOP AND d h | BITFIELD h | BITFIELD_RO h GET u8 0 | BITOP AND z str | GET z | RENAME h h | MOVE h 1
    SELECT 1 | HGETALL h | COPY h h DB 0 | SELECT 0 | EXPIREAT h 4102444800 | SET h 1 XX KEEPTTL | EXPIRETIME h
    EXPIRE s -1 | SCARD s | DBSIZE | COMMAND GETKEYS SORT a BY store STORE c STORE d | COMMAND GETKEYS BLPOP a b 0
    COMMAND GETKEYS ZUNIONSTORE d 2 a b WEIGHTS 1 2 | COMMAND GETKEYS ZUNION 3 a b | COMMAND GETKEYS BLMPOP 0 2 a b LEFT
    COMMAND GETKEYS SINTERCARD 2 a b LIMIT 1 | COMMAND GETKEYS MSETEX 2 a 1 b 2 EX 1 | COMMAND GETKEYS LMOVE a b x y"#;

/// A word in lower case stands for a random one of `CHOICES`. A scan's count covers the whole collection.
const TEMPLATES: &str = "
    HSET hash member value | HSET hash member value member value | HMSET hash member value | HSETNX hash member value
    HGET hash member | HMGET hash member member member | HEXISTS hash member | HSTRLEN hash member | HLEN hash
    HGETALL hash | HKEYS hash | HVALS hash | HDEL hash member member? | HGETDEL hash FIELDS 2 member member
    HINCRBY hash member index | HINCRBYFLOAT hash member score | HRANDFIELD hash sample? | HRANDFIELD hash 9999
    HRANDFIELD hash sample WITHVALUES | HSCAN hash 0 COUNT 9999 match? | HSCAN hash 0 NOVALUES COUNT 9999
    SADD set member member? | SADD set member member member | SREM set member member? | SCARD set | SMEMBERS set
    SISMEMBER set member | SMISMEMBER set member member | SMOVE set set member | SPOP set all | SRANDMEMBER set sample?
    SRANDMEMBER set 9999 | SSCAN set 0 COUNT 9999 match? | SUNION set set? | SINTER set set set? | SDIFF set set?
    SUNIONSTORE tmp set set | SINTERSTORE tmp set set? | SDIFFSTORE s2 set set | SINTERCARD 2 set set stop?
    ZADD zset score member score member | ZADD zset score member | ZADD zset flag flag? score member score member
    ZADD zset INCR flag? score member | ZINCRBY zset score member | ZREM zset member member? | ZCARD zset
    ZSCORE zset member | ZMSCORE zset member member | ZRANK zset member withscore? | ZREVRANK zset member withscore?
    ZPOPMIN zset count? | ZPOPMAX zset count? | ZMPOP 2 zset zset extreme take? | BZPOPMIN zset zset? timeout
    BZPOPMAX zset timeout | BZMPOP timeout 2 zset zset extreme take? | ZRANDMEMBER zset sample?
    ZRANDMEMBER zset sample WITHSCORES | ZRANDMEMBER zset 9999 WITHSCORES | ZSCAN zset 0 COUNT 9999 match?
    ZSCAN zset 0 COUNT 9999 NOSCORES | ZRANGE zset index index rev? scores? | ZREVRANGE zset index index scores?
    ZRANGE zset low high BYSCORE limit? scores? | ZRANGE zset high low BYSCORE REV limit? scores?
    ZRANGEBYSCORE zset low high scores? limit? | ZREVRANGEBYSCORE zset high low scores? limit? | ZCOUNT zset low high
    ZRANGESTORE tmp zset index index rev? | ZRANGESTORE tmp zset low high BYSCORE limit?
    ZREMRANGEBYRANK zset index index | ZREMRANGEBYSCORE zset low high | ZADD lex 0 member 0 member 0 member
    ZRANGE lex first last BYLEX limit? | ZRANGE lex last first BYLEX REV limit? | ZRANGEBYLEX lex first last limit?
    ZREVRANGEBYLEX lex last first limit? | ZLEXCOUNT lex first last | ZREMRANGEBYLEX lex first last
    ZUNION 2 zset source weights? aggregate? scores? | ZINTER 2 source zset weights? aggregate? scores?
    ZDIFF 2 source source scores? | ZUNIONSTORE tmp 2 source source weights? aggregate?
    ZINTERSTORE tmp 2 zset source weights? aggregate? | ZDIFFSTORE z2 2 zset source | ZINTERCARD 2 zset source stop?
    LPUSH list member member? | RPUSH list member member member | LPUSHX list member | RPUSHX list member member
    LPOP list count? | RPOP list count? | LMOVE list list end end | RPOPLPUSH list list | LMPOP 2 list list end take?
    BLPOP list list? timeout | BRPOP list list timeout | BLMOVE list list end end timeout | BRPOPLPUSH list list timeout
    BLMPOP timeout 1 list end take? | LLEN list | LINDEX list index | LSET list index member | LRANGE list index index
    LTRIM list index index | LPOS list member search? search? | LPOS list a COUNT 0 search? | LREM list index member
    LINSERT list side member member | SORT key ALPHA order? limit? | SORT_RO key order?
    SORT key BY no* limit? STORE tmp
    SORT_RO l1 BY nosort order? limit? GET # GET *->b | SORT z1 BY nosort order? limit?
    TYPE key | EXISTS key key | DEL tmp | RENAME key tmp | RENAMENX key tmp | COPY key tmp REPLACE | GET key | INCR str
    EXPIREAT key 4102444800 | EXPIREAT key 4102444800 | PERSIST key | SET tmp value | MGET key str";

const CHOICES: &[(&str, &str)] = &[
    ("key", "h1,s1,z1,l1,l2,tmp"),
    ("hash", "h1,h1,h1,h1,h1,a,a,tmp,str"),
    ("set", "s1,s1,s1,s1,s2,s2,s2,tmp,str"),
    ("zset", "z1,z1,z1,z1,z2,z2,z2,tmp,str"),
    ("list", "l1,l1,l1,l1,l2,l2,l2,tmp,str"),
    ("source", "z1,z1,z2,z2,s1,s2,lex,tmp"),
    ("member", "a,a,b,b,c,10,2,\"\",é\r\nb,long,long,long"),
    ("value", "x,7,-3,1.5,\"\",long"),
    ("score", "0,1,1,2,3,-1,0.5,-2.25,40,1e2,inf,-inf,x"),
    ("low", "-inf,-inf,0,(0,1,(1,2.5,40,(40,inf,x"),
    ("high", "+inf,(inf,1,(1,3,(3,41,(60,100,-inf"),
    ("first", "-,-,[a,(a,[b,[,[e2,(e3,+,a"),
    ("last", "+,+,[b,(b,(c,[e4,(e5,-"),
    ("index", "0,0,0,1,2,5,130,400,9999,-1,-1,-1,-2,-7,-200,-9999,x"),
    ("count", "0,1,1,2,3,70,-1,x"),
    ("sample", "0,1,2,20,-1,-3,-40,x"),
    ("all", "0,0,0,9999,-1"),
    ("flag", "NX,XX,GT,LT,CH,ch"),
    ("withscore", "WITHSCORE"),
    ("scores", "WITHSCORES"),
    ("rev", "REV"),
    ("order", "ASC,DESC,DESC"),
    ("limit", "LIMIT 0 2,LIMIT 1 1,LIMIT 2 -1,LIMIT 150 20,LIMIT offset index"),
    // A negative one selects nothing, except in Valkey's large sorted sets.
    ("offset", "0,1,3,70,9999,x"),
    ("stop", "LIMIT count"),
    ("take", "COUNT count"),
    ("match", "MATCH a*,MATCH ?,MATCH e1*"),
    ("weights", "WEIGHTS 2 0.5,WEIGHTS -1 3,WEIGHTS score 1"),
    ("aggregate", "AGGREGATE SUM,AGGREGATE MIN,AGGREGATE max,AGGREGATE WRONG"),
    ("extreme", "MIN,MIN,MAX,max,LEFT"),
    ("end", "LEFT,LEFT,RIGHT,RIGHT,left,right,MIN"),
    ("side", "BEFORE,BEFORE,AFTER,after,WRONG"),
    ("search", "RANK index,RANK -1,COUNT count,MAXLEN count"),
    ("timeout", "0.001,0.001,0.001,0.001,0.001,0.001,-1,x"),
];

/// Shows all that the templates can write.
const CONTENTS: &str = "
    HGETALL h1 | HGETALL a | SMEMBERS s1 | SMEMBERS s2 | ZRANGE z1 0 -1 WITHSCORES | ZRANGE z2 0 -1 WITHSCORES
    ZRANGE lex 0 -1 | LRANGE l1 0 -1 | LRANGE l2 0 -1 | EXPIRETIME h1 | EXPIRETIME s1 | EXPIRETIME z1 | EXPIRETIME l1
    EXPIRETIME l2 | EXPIRETIME tmp | TYPE tmp";

/// So many long elements make a collection of about ten pages.
const LARGE: u64 = 600;

/// A reply's first line with its contents, and its elements.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Reply(String, Vec<Reply>);

impl Reply {
    fn read(redis: &mut Redis) -> Reply {
        let mut line = String::new();
        redis.0.read_line(&mut line).unwrap();
        let length = line[1..].trim_end().parse::<usize>().unwrap_or(0);
        let count = match line.as_bytes()[0] {
            b'*' | b'~' => length,
            b'%' => 2 * length,
            _ => 0,
        };
        if line.starts_with('$') && line != "$-1\r\n" {
            (&mut redis.0).take(length as u64 + 2).read_to_string(&mut line).unwrap();
        }
        // Valkey keeps the sign of a zero score only in a large sorted set.
        match line.as_str() {
            "$2\r\n-0\r\n" => Reply("$1\r\n0\r\n".to_owned(), Vec::new()),
            ",-0\r\n" => Reply(",0\r\n".to_owned(), Vec::new()),
            _ => Reply(line, (0..count).map(|_| Reply::read(redis)).collect()),
        }
    }

    /// Removes what the command leaves open: an order, a random choice, or a time.
    fn normalize(&mut self, command: &str) {
        let name = command.split(' ').next().unwrap();
        let has_pairs = match name {
            "HGETALL" => true,
            "HSCAN" | "ZSCAN" => !command.contains(" NO"),
            _ => command.contains(" WITH"),
        };
        match name {
            "HRANDFIELD" | "SRANDMEMBER" | "ZRANDMEMBER" if !command.contains(" 9999") => self.erase_contents(),
            "HRANDFIELD" | "SRANDMEMBER" | "ZRANDMEMBER" | "SPOP" | "HGETALL" | "HKEYS" | "HVALS" | "SMEMBERS"
            | "SUNION" | "SINTER" | "SDIFF" => self.sort(has_pairs),
            "SCAN" | "HSCAN" | "SSCAN" | "ZSCAN" if self.1.len() == 2 => self.1[1].sort(has_pairs),
            "XINFO" => self.blur_stream_info(),
            "XPENDING" if command.split(' ').count() > 3 => self.1.iter_mut().for_each(|row| row.1[2].blur_time()),
            _ => {}
        }
    }

    fn integer(&self) -> Option<u64> {
        self.0.strip_prefix(':')?.trim_end().parse().ok()
    }

    /// Rounds milliseconds to none, one or more hours.
    fn blur_time(&mut self) {
        if let Some(ms) = self.integer() {
            self.0 = format!("{} hours", ((ms + 1_800_000) / 3_600_000).min(2));
        }
    }

    /// Blurs Unix times, idle times, and the size of Valkey's own data structure.
    fn blur_stream_info(&mut self) {
        let mut is_open = false;
        for item in &mut self.1 {
            if is_open || item.integer().is_some_and(|number| number > 1 << 40) {
                item.blur_time();
            }
            is_open = ["\nidle", "\ninactive", "\nradix-tree"].iter().any(|name| item.0.contains(name));
            item.blur_stream_info();
        }
    }

    fn sort(&mut self, has_pairs: bool) {
        let is_flat = self.1.iter().all(|item| item.1.is_empty());
        let mut groups: Vec<&[Reply]> = self.1.chunks(if has_pairs && is_flat { 2 } else { 1 }).collect();
        groups.sort();
        self.1 = groups.concat();
    }

    fn erase_contents(&mut self) {
        if self.0.starts_with(['$', ',']) && self.0 != "$-1\r\n" {
            self.0.truncate(1);
        }
        self.1.iter_mut().for_each(Reply::erase_contents);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Alone,
    Multi,
    Script,
    Resp3Script,
}

/// Sends the commands as one pipeline, and returns a reply for each.
fn run(redis: &mut Redis, mode: Mode, commands: &[String]) -> Vec<Reply> {
    let prefix = match mode {
        Mode::Alone | Mode::Multi => "",
        Mode::Script => "EVAL return(redis.pcall(unpack(ARGV))) 0 ",
        Mode::Resp3Script => "EVAL redis.setresp(3);return(redis.pcall(unpack(ARGV))) 0 ",
    };
    let mut replies = if mode == Mode::Multi {
        redis.expect("MULTI", "+OK");
        assert_eq!(redis.pipeline(commands), vec!["+QUEUED"; commands.len()], "{commands:?}");
        redis.send(encode("EXEC"));
        let reply = Reply::read(redis);
        assert_eq!(reply.1.len(), commands.len(), "{} in {commands:?}", reply.0);
        reply.1
    } else {
        redis.send(commands.iter().map(|command| encode(&format!("{prefix}{command}"))).collect::<String>());
        commands.iter().map(|_| Reply::read(redis)).collect()
    };
    for (reply, command) in replies.iter_mut().zip(commands) {
        reply.normalize(command);
    }
    replies
}

pub struct Servers {
    pub ours: Redis,
    pub theirs: Redis,
    /// For the message of a failure.
    pub context: String,
}

impl Servers {
    pub fn compare(&mut self, mode: Mode, commands: &[String]) {
        let ours = run(&mut self.ours, mode, commands);
        let theirs = run(&mut self.theirs, mode, commands);
        for (index, command) in commands.iter().enumerate() {
            assert!(
                ours[index] == theirs[index],
                "{}, {mode:?}: {command:.300} gave {:.1000}, and {:.1000} in Valkey, after {:.3000}",
                self.context,
                format!("{:?}", ours[index]),
                format!("{:?}", theirs[index]),
                commands[..index].join(" | "),
            );
        }
    }

    pub fn compare_all(&mut self, mode: Mode, commands: &str) {
        self.compare(mode, &Vec::from_iter(split_commands(commands).into_iter().map(str::to_owned)));
    }

    /// Runs every template once, in random order.
    fn compare_templates(&mut self, generator: &mut Generator, mode: Mode) {
        let mut templates = split_commands(TEMPLATES);
        templates.shuffle(&mut generator.rng);
        for part in templates.chunks(25) {
            self.compare(mode, &Vec::from_iter(part.iter().map(|template| generator.expand(template))));
        }
        self.compare_all(Mode::Multi, CONTENTS);
    }

    fn fill(&mut self, count: u64) {
        self.compare(Mode::Multi, &fill_commands(count));
    }

    /// Removes most elements of large collections, in several commits.
    fn shrink(&mut self) {
        for start in (20..LARGE).step_by(145) {
            let names = Vec::from_iter((start..start + 145).map(long_element)).join(" ");
            let commands = format!(
                "HDEL h1 {names} | SREM s1 {names} | ZREM z1 {names} | ZREM lex {names} | ZPOPMAX z2 145
                 LPOP l1 70 | RPOP l1 75 | LTRIM l2 100 -46"
            );
            self.compare_all(Mode::Multi, &commands);
            self.compare_all(Mode::Multi, CONTENTS);
        }
    }
}

/// Gives each collection `count` long elements. The second of a kind has every other one, and as many of its own.
fn fill_commands(count: u64) -> Vec<String> {
    let elements = |command: &str, step: usize, words: fn(u64) -> String| {
        let words: Vec<String> = (0..).step_by(step).take(count as usize).map(words).collect();
        format!("{command} {}", words.join(" "))
    };
    let scored = |number: u64| format!("{} {}", number % 97, long_element(number));
    vec![
        "DEL h1 s1 s2 z1 z2 lex l1 l2".to_owned(),
        elements("HSET h1", 1, |number| format!("{} {number}", long_element(number))),
        elements("SADD s1", 1, long_element),
        elements("SADD s2", 2, long_element),
        elements("ZADD z1", 1, scored),
        elements("ZADD z2", 2, scored),
        elements("ZADD lex", 1, |number| format!("0 {}", long_element(number))),
        elements("RPUSH l1", 1, long_element),
        elements("LPUSH l2", 1, |number| if number % 7 == 0 { "a".to_owned() } else { long_element(number) }),
    ]
}

/// Each command that Valkey lists for these types has a template, or is refused by name.
fn templates_cover_every_command(servers: &mut Servers) {
    let templates = split_commands(TEMPLATES);
    for category in ["hash", "set", "sortedset", "list"] {
        let names = servers.theirs.call(&format!("ACL CAT {category}")).to_uppercase();
        for name in strings(&names) {
            if !templates.iter().any(|template| template.split(' ').next() == Some(name)) {
                let refusal = format!("-ERR unknown command '{name}': Kvorum does not support the expiry of hash");
                servers.ours.expect(name, &refusal);
            }
        }
    }
}

/// Whether a template is one of lists, may block, or sorts into a list.
fn needs_consensus(template: &str) -> bool {
    template.starts_with(['L', 'B']) || template.starts_with("RP") || template.starts_with("SORT")
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn collections_of_a_typed_keyspace_get_the_replies_of_valkey() {
    let cluster = start_typed(3).await;
    let valkey = Valkey::start(&cluster);
    let seed = setting("KVORUM_TEST_SEED", 1);
    let ours = Redis::connect(&cluster.nodes[0], 0);
    let mut servers = Servers { ours, theirs: valkey.connect().await, context: format!("seed {seed}") };
    let mut generator = Generator::new(seed, CHOICES, 0);
    let without_lists = |commands: &'static str| {
        let commands = split_commands(commands).into_iter();
        commands.filter(|command| !needs_consensus(command)).collect::<Vec<_>>()
    };
    servers.compare_all(Mode::Alone, "SET str 1");
    for _ in 0..setting("KVORUM_TEST_PASSES", 1) {
        for (count, mode) in [(3, Mode::Alone), (3, Mode::Multi), (3, Mode::Script), (LARGE, Mode::Multi)] {
            let fill = fill_commands(count).into_iter().filter(|command| !needs_consensus(command));
            servers.compare(Mode::Multi, &fill.collect::<Vec<_>>());
            let mut templates = without_lists(TEMPLATES);
            templates.shuffle(&mut generator.rng);
            for part in templates.chunks(10) {
                servers.compare(mode, &Vec::from_iter(part.iter().map(|template| generator.expand(template))));
                servers.compare_all(Mode::Multi, &without_lists(CONTENTS).join("|"));
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn collections_get_the_replies_of_valkey() {
    const MODES: [Mode; 4] = [Mode::Alone, Mode::Multi, Mode::Script, Mode::Resp3Script];
    let cluster = start(1).await;
    let valkey = Valkey::start(&cluster);
    let seed = setting("KVORUM_TEST_SEED", 1);
    // The second database has several shards.
    for (protocol, db) in [(2, 1), (3, 0)] {
        let ours = Redis::connect(&cluster.nodes[0], 0);
        let mut servers = Servers { ours, theirs: valkey.connect().await, context: format!("RESP{protocol}") };
        templates_cover_every_command(&mut servers);
        for redis in [&mut servers.ours, &mut servers.theirs] {
            redis.call(&format!("HELLO {protocol}"));
            redis.pipeline(&["FLUSHDB", "SELECT 1", "FLUSHDB", "SELECT 0"]);
        }
        servers.compare_all(Mode::Alone, CASES);
        servers.compare_all(Mode::Alone, &format!("SELECT {db} | FLUSHDB | SET str 1"));
        let mut generator = Generator::new(seed * 10 + protocol, CHOICES, 0);
        for pass in 0..setting("KVORUM_TEST_PASSES", 1) {
            servers.context = format!("seed {seed}, RESP{protocol}, pass {pass}");
            for count in [3, LARGE] {
                for mode in MODES {
                    servers.fill(count);
                    servers.compare_templates(&mut generator, mode);
                }
            }
            servers.fill(LARGE);
            servers.shrink();
            servers.compare_templates(&mut generator, Mode::Multi);
        }
    }
}
