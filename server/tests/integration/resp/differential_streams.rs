//! Sends the same commands on streams to Kvorum and to Valkey, and compares the replies.
//!
//! `KVORUM_TEST_SEED` chooses other random arguments, and `KVORUM_TEST_PASSES` repeats them more often.

use super::{
    Redis,
    differential::{Generator, long_element, setting, split_commands},
    differential_collections::{Mode, Servers},
    start, strings,
    valkey::Valkey,
};
use rand::seq::SliceRandom as _;

/// The order of errors, the forms of ids, and other cases that random commands seldom meet. `TOP` is the largest
/// number in an id.
const CASES: &str = r#"
    SET str x | XADD s 0-0 a b | XADD str 0 a b | XADD s 0 a b c | XADD s 0-* a b | XADD s +1 a b | XADD s 03-1 a b
    XADD s 4- a b | XADD s 5--1 a b | XADD s - a b | XADD s 1-* a b | XADD s 3-* a 1 a "" | XADD s 1-*x a b
    XADD s TOP0 a b | XADD s MAXLEN 1 MINID 1 * a b | XADD s MAXLEN -1 * a b | XADD s LIMIT 1 * a b
    XADD s LIMIT 0 * a b | XADD s MAXLEN 1 LIMIT 1 * a b | XADD s MAXLEN ~ 1 LIMIT -1 * a b | XADD s MAXLEN ~ 1
    XADD s NOMKSTREAM MAXLEN ~ | XADD no NOMKSTREAM * a b | XADD s MINID - * a b | XTRIM s LIMIT 0 | XTRIM s LIMIT 1
    XTRIM s x y | XTRIM str MAXLEN x | XTRIM no MAXLEN 0 | XTRIM no MAXLEN ~ 0 | XTRIM s MAXLEN 1 NOMKSTREAM
    XADD m 99999999999999-TOP a b | XADD m 99999999999999-* a b | XADD m * a b | XADD m * a b | XADD m TOP-TOP a b
    XADD m * a b | XADD m 1 a b | XREAD STREAMS m TOP-TOP | XREVRANGE m + - | XSETID m TOP-TOP
    XGROUP CREATE m g 0 | XREADGROUP GROUP g c STREAMS m > | XREADGROUP GROUP g c STREAMS m > | XPENDING m g - + 999
    XRANGE s - + COUNT 0 | XRANGE no - + COUNT 0 | XRANGE s (- + | XRANGE s - (0-0 | XRANGE s (TOP-TOP + | XRANGE s ( +
    XRANGE s 1-* + | XRANGE str x y | XRANGE s - + x | XRANGE s 3 3 | XRANGE s (3 (3 | XDEL no x | XDEL s 1 x
    XSETID no 1 | XSETID s 1 | XSETID s 9 ENTRIESADDED -1 | XSETID s 9 ENTRIESADDED 1 | XSETID s 9 MAXDELETEDID 10
    XSETID s 9 MAXDELETEDID 8 | XSETID s 7 | XSETID s 9 x | XREAD STREAMS a b c | XREADGROUP GROUP g c STREAMS a b c
    XREAD GROUP g c STREAMS a 0 | XREAD NOACK STREAMS a 0 | XREAD COUNT 1 STREAMS | XREAD BLOCK x STREAMS a 0
    XREAD BLOCK -1 STREAMS a 0 | XREAD BLOCK 9223372036854775807 STREAMS a 0 | XREAD STREAMS s > | XREAD STREAMS s +
    XREAD STREAMS no + | XREAD STREAMS s - | XREAD STREAMS s s 0 3 | XREAD BLOCK 0 STREAMS no s $ 1
    XREAD BLOCK 0 STREAMS str $ | XREAD BLOCK 0 STREAMS s str x $ | XREADGROUP COUNT 1 NOACK STREAMS s 0
    XREADGROUP GROUP g c BLOCK 0 STREAMS s > | XGROUP CREATE no g 0 | XGROUP CREATE no g x MKSTREAM
    XGROUP DESTROY no g | XACK no g 1 | EXISTS no | XGROUP CREATE s g 0 x | XGROUP CREATE s g 0 ENTRIESREAD -2
    XGROUP CREATE s g 0 | XGROUP CREATE s g 0 | XGROUP SETID s h 0 | XGROUP SETID s g 0 MKSTREAM | XGROUP CREATE s
    XREADGROUP GROUP g c STREAMS s $ | XREADGROUP GROUP g c STREAMS s + | XREADGROUP GROUP g c STREAMS s no > >
    XINFO CONSUMERS s g | XREADGROUP GROUP g c BLOCK 0 STREAMS s 0 | XPENDING s g | XREADGROUP GROUP g c STREAMS s >
    XPENDING s g - + | XPENDING s g IDLE 1 - + | XPENDING no g x y z | XACK s g 1 x | XACK s h x | XPENDING s g
    XCLAIM s g d x 1 | XCLAIM no g d x 1 | XCLAIM s g d 0 1 y | XCLAIM s g d 0 1 IDLE x | XCLAIM s g d 0 1 TIME x
    XCLAIM s g d 0 1 IDLE | XCLAIM s g d 0 1 RETRYCOUNT x | XCLAIM s g d 0 1 1 | XCLAIM s g e 0 JUSTID
    XAUTOCLAIM no g d x 0 | XAUTOCLAIM s g d 0 0 COUNT 0 | XAUTOCLAIM s g d 0 0 COUNT | XDEL s 0-1 3-1 3-1
    XREADGROUP GROUP g c STREAMS s 0 | XCLAIM s g d 0 0-1 | XAUTOCLAIM s g f 0 0 COUNT 2 | XINFO STREAM s FULL
    XINFO | XINFO STREAM s x | XINFO STREAM no x | XINFO STREAM s FULL COUNT | XINFO CONSUMERS s h
    XGROUP CREATE e "" $ MKSTREAM | XREADGROUP GROUP "" "" STREAMS e > | XINFO STREAM e FULL | XREAD STREAMS e +
    XADD z MAXLEN 0 7 a b | XINFO STREAM z | XADD z 7 a b | RENAME z y | TYPE y | OBJECT ENCODING y | OBJECT ENCODING z
    SCAN 0 TYPE stream | GET y | LLEN y | SORT y | SUNION y | EXPIRE y -1 | XADD y 1 a b | SET y x | XLEN y
    MOVE s 1 | SELECT 1 | XINFO STREAM s FULL | SELECT 0 | COMMAND GETKEYS XREAD COUNT 1 STREAMS streams b 0 0
    COMMAND GETKEYS XREAD COUNT 1 x | COMMAND GETKEYS XREADGROUP GROUP streams c STREAMS a 0
    COMMAND GETKEYS XGROUP CREATE a b 0 | COMMAND GETKEYS XINFO STREAM a"#;

/// A word in lower case stands for a random one of `CHOICES`. How much `~` trims is left open, so here it is nothing.
const TEMPLATES: &str = "
    XADD key new f value | XADD key 700-* f value g value | XADD key NOMKSTREAM trim? new f value | XLEN key
    XRANGE key low high take? | XREVRANGE key high low take? | XDEL key id id? | XTRIM key trim
    XSETID key last counter? | XREAD take? block? STREAMS key after | XREAD take STREAMS key key after after
    XGROUP CREATE key group position make? read? | XGROUP SETID key group position read? | XGROUP DESTROY key g2
    XGROUP CREATECONSUMER key group consumer | XGROUP DELCONSUMER key group consumer
    XREADGROUP GROUP group consumer take noack? block? STREAMS key >
    XREADGROUP GROUP group consumer take STREAMS key >
    XREADGROUP GROUP group consumer take? STREAMS key id | XREADGROUP GROUP group consumer take STREAMS key key > 0
    XACK key group id id id? | XPENDING key group | XPENDING key group low high count consumer?
    XPENDING key group IDLE idle - + count consumer? | XCLAIM key group consumer idle id id? claim? claim?
    XCLAIM key group consumer 0 id id id IDLE 3600000 claim? | XAUTOCLAIM key group consumer idle low take? justid?
    XAUTOCLAIM key group consumer idle 0 take | XINFO STREAM key | XINFO STREAM key FULL take? | XINFO GROUPS key
    XINFO CONSUMERS key group | TYPE key | COPY key tmp REPLACE | RENAME tmp s2 | EXPIREAT key 4102444800";

const CHOICES: &[(&str, &str)] = &[
    ("key", "s1,s1,s1,s1,s1,s1,s2,s2,tmp,str"),
    ("group", "g1,g1,g1,g1,g2,g2,none"),
    ("consumer", "a,a,ab,b,é"),
    ("value", "x,7,\"\",é\r\nb,long"),
    ("new", "700-*,700-*,700-*,700-9,701-*,3,x"),
    ("id", "0,1,2,2,3,3,4,5,6,140,141,399,401,600,700,700-1"),
    ("low", "-,-,0,id,id,(2,(140-0,+,x"),
    ("high", "+,+,+,id,id,(5-0,(401,-"),
    ("after", "0,id,id,$,+"),
    ("position", "0,id,id,$,x"),
    ("last", "6,600,700,700-5"),
    ("count", "0,1,1,2,2,3,70,300,-1,x"),
    ("take", "COUNT count"),
    ("trim", "MAXLEN 590,MAXLEN = 450,MAXLEN 4,MINID 2,MINID 3,MINID = id,MAXLEN ~ 9999 LIMIT 5,MINID ~ 1"),
    ("counter", "ENTRIESADDED 900,ENTRIESADDED 3,MAXDELETEDID id"),
    ("read", "ENTRIESREAD count"),
    ("make", "MKSTREAM"),
    ("noack", "NOACK"),
    ("justid", "JUSTID"),
    ("block", "BLOCK 1"),
    ("idle", "0,0,1800000,1800000,-5"),
    ("claim", "FORCE,FORCE,JUSTID,RETRYCOUNT count,TIME 1000,IDLE -9,LASTID id"),
];

/// Shows all that the templates can write.
const CONTENTS: &str = "
    XINFO STREAM s1 FULL COUNT 0 | XINFO STREAM s2 FULL COUNT 0 | XINFO STREAM tmp FULL COUNT 0 | EXPIRETIME s1
    EXPIRETIME s2 | EXPIRETIME tmp";

/// So many entries, and the pending ones among them, take several pages each.
const LARGE: u64 = 600;

/// Makes two streams of `count` entries, of which the first group has read two thirds.
fn fill(servers: &mut Servers, count: u64) {
    let mut commands = vec!["DEL s1 s2 tmp".to_owned()];
    commands.extend((1..=count).map(|number| format!("XADD s1 {number} f {}", long_element(number))));
    servers.compare(Mode::Multi, &commands);
    let third = count / 3;
    let groups = format!(
        "XGROUP CREATE s1 g1 0 | XGROUP CREATE s1 g2 0 | XREADGROUP GROUP g1 a COUNT {third} STREAMS s1 >
         XREADGROUP GROUP g1 b COUNT {third} STREAMS s1 > | COPY s1 s2"
    );
    servers.compare_all(Mode::Multi, &groups);
}

/// Runs every template twice, in random order.
fn compare_templates(servers: &mut Servers, generator: &mut Generator, mode: Mode) {
    let mut templates = split_commands(TEMPLATES).repeat(2);
    templates.shuffle(&mut generator.rng);
    for part in templates.chunks(12) {
        servers.compare(mode, &Vec::from_iter(part.iter().map(|template| generator.expand(template))));
    }
    servers.compare_all(Mode::Multi, CONTENTS);
}

fn templates_cover_every_command(servers: &mut Servers) {
    let names = servers.theirs.call("ACL CAT stream").to_uppercase();
    for name in strings(&names) {
        let name = name.replace('|', " ");
        if name.ends_with("HELP") {
            servers.ours.expect(&name, "*");
        } else {
            assert!(TEMPLATES.contains(&format!("{name} ")), "{name} has no template");
        }
    }
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn streams_get_the_replies_of_valkey() {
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
        servers.compare_all(Mode::Alone, &CASES.replace("TOP", &u64::MAX.to_string()));
        // Lua leaves the order of a map open, so these have one key at most.
        servers.compare_all(Mode::Resp3Script, "XREAD STREAMS m 0 | XREADGROUP GROUP g c STREAMS m 0");
        servers.compare_all(Mode::Alone, &format!("SELECT {db} | FLUSHDB | SET str 1"));
        let mut generator = Generator::new(seed * 10 + protocol, CHOICES, 0);
        for pass in 0..setting("KVORUM_TEST_PASSES", 1) {
            servers.context = format!("seed {seed}, RESP{protocol}, pass {pass}");
            for count in [6, LARGE] {
                for mode in [Mode::Alone, Mode::Multi, Mode::Script] {
                    fill(&mut servers, count);
                    compare_templates(&mut servers, &mut generator, mode);
                }
            }
        }
    }
}
