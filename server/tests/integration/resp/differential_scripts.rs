//! Sends the same scripts to Kvorum and to Valkey, and compares the replies and error texts.

use super::{Redis, scripts::request, start, valkey::Valkey};

/// One script a line, which gets the keys `a` and `b` and the arguments `7` and `x`. `¶` is a line break.
const SCRIPTS: &str = r#"
    return {KEYS, ARGV, #KEYS + ARGV[1]}
    return {redis.call('set', KEYS[1], 'text'), redis.call('get', KEYS[1]), redis.call('get', 'none'), 1}
    return {server.call('incrby', KEYS[2], ARGV[1]), redis.call('mget', 'a', 'none', 'b'), redis.call('type', 'a').ok}
    return {redis.call('set', 'c', 0, 'EX', 100000, 'NX'), redis.call('persist', 'c'), redis.call('del', 'c', 'd')}
    redis.call('set', 'list:1', 1) redis.call('rename', 'list:1', 'list:2') return redis.call('keys', 'list:*')
    redis.call('select', 1) return redis.call('append', 'a', 'other')
    return redis.call('get', 'a')
    redis.call('set', 'e', 'kept') return redis.error_reply('MINE returned')
    return redis.call('getdel', 'e')
    ¶¶return redis.call('incr', 'a')
    return redis.pcall('incr', 'a')
    return {pcall(redis.call, 'incr', 'a')}
    return {xpcall(function() redis.call('incr', 'a') end, type)}
    return {pcall(error, {err = 'x y'})}
    error('boom')
    error('MY boom', 0)
    error({err = 'MY boom'})
    error({})
    error()
    error(12)
    return {redis.error_reply('boom'), redis.error_reply('-My boom'), redis.error_reply(''), redis.error_reply(1)}
    return {redis.status_reply('a\r\nb'), redis.status_reply(), {err = '-a\r\nb'}, {err = 1, 2}, {ok = 'a', err = 'b'}}
    return {1, true, false, 3.9, -3.9, 2^53, type, cjson.null, {}, nil, 4}
    return nil
    return {{double = 1.5}, {double = 1/0}, {double = 1e30}, {double = 3}, {big_number = '123'}}
    return {{map = {a = 1}}, {set = {a = true}}, {verbatim_string = {format = 'md', string = 'x'}}}
    redis.setresp(3) return {true, false, type(redis.call('get', 'none'))}
    redis.setresp(4)
    redis.setresp()
    return setmetatable({}, {__index = function() return 'x' end})
    return undefined
    return redis.call()
    return redis.call('nosuch')
    return redis.call('get')
    return redis.call('get', {})
    return {redis.pcall('multi'), redis.pcall('eval', '', 0), redis.pcall('unwatch'), redis.pcall('client', 'id')}
    redis.call('mset', 1, 1e17, 2, 0.1, 3, 1/3, 4, 1e-7, 5, 1e-5, 6, 1/0) return redis.call('mget', 1, 2, 3, 4, 5, 6)
    return {redis.sha1hex(''), redis.sha1hex(1), redis.replicate_commands(), redis.LOG_WARNING, redis.REPL_ALL}
    return redis.sha1hex()
    redis.log(redis.LOG_DEBUG, 'a', 1) redis.set_repl(redis.REPL_ALL) return redis.breakpoint()
    redis.log(1)
    redis.log(9, 'a')
    redis.log('x', 'a')
    return {string.format('%d %5.2f %s', 3.7, 1, 1), table.getn({1}), math.mod(5, 3), unpack({1, 2})}
    return cjson.encode({{a = 1}, {}, 'a/b\n\1\127"é', 1.5, 1e15, 2^60, 1/3, 1e-5, 1700000000123, cjson.null})
    return {cjson.encode({[1] = 1, [3] = 3}), cjson.encode({[1.5] = true}), cjson.encode(nil), cjson.decode(12)}
    return cjson.encode(cjson.decode('[1e2, -0.5, "\\u00e9\\ud83d\\ude00", null, [], {"a": false}, 01, +1]'))
    cjson.encode({[1] = 1, [30] = 3})
    cjson.encode({[true] = 1})
    cjson.encode(type)
    cjson.encode(0/0)
    cjson.encode()
    local t = {} t[1] = t cjson.encode(t)
    cjson.decode('{')
    cjson.decode('[1,]')
    cjson.decode('{"a" 1}')
    cjson.decode('{"a":1 2}')
    cjson.decode('1 x')
    cjson.decode('"abc')
    cjson.decode('"\\x"')
    cjson.decode('-x')
    cjson.decode({})
    cjson.decode(string.rep('[', 2000))
    return {bit.tobit(2^32 + 5), bit.tobit(2.5), bit.bnot(0), bit.band(-1, 255, 15), bit.bor('1', 2), bit.bxor(5, -1)}
    return {bit.lshift(1, 31), bit.lshift(1, 33), bit.rshift(-1, 28), bit.arshift(-256, 4), bit.rol(1, 33)}
    return {bit.ror(1, 1), bit.bswap(0x12345678), bit.tohex(255), bit.tohex(255, -4), bit.tohex(-1, 20)}
    return {tostring(19.99 * 100), 0.1 + 0.2 .. '', 1e14 .. '', 1e14 - 1 .. '', 2^63 .. '', 1e-5 .. '', -1/0 .. ''}
    return {table.concat({1/3, 1e100}, 2/3), string.len(1/3), ('%s %q'):format(1/3, 1e15), redis.sha1hex(1/3)}
    return {tostring(-tonumber('0')), tostring(tonumber('nan')), tostring(5e-324), tostring(99999999999999.5)}
    return {('x'):gsub('x', 1/3), ('x'):gsub('x', {x = 1/3}), ('x'):gsub('x', function() return 1/3 end)}
    return {('a.b'):gsub('(%.)', '%-%1%%1%0%a'), #('a'):gsub('a', 'b%'), ('abc'):gsub('%w*', '%1-'), ('ab'):gsub('', 1)}
    return {('a%g'):match('%%g'), ('a%g'):find('%g', 1, true), ('a\0'):find('%z')}
    return {('abc'):sub(2, 2^40), ('abc'):sub(2^40), ('abc'):sub(-2^40, 1.9), ('a'):match('()', 9), ('a'):find('', 9)}
    return {('a(b)c'):match('%b()'), ('a bc'):match('%f[%w]%w%w'), ('a'):rep(-1), ('a'):rep(2, ','), ('a'):byte(-9, 9)}
    return ('%06d %i %x %X %o %e %g %.17g %-4s| %.2s %c %%'):format('12', 2^53, -1, 2^40, 8, 1.5, 1e20, 0.1, 1, 123, 65)
    return {tonumber('0x1F'), tonumber(' 1e2 '), tonumber('z', 36), not tonumber('1a'), not tonumber(''), '0x10' + 0}
    return {-5 % 3, 5 % -3, 5.5 % 2 .. '', math.fmod(-5, 3), math.pow(2, 3), math.log10(10), math.ldexp(1, 4), 3., .5e1}
    return {'\x4\u00e9\u{}\-\.\065', "\\x'\"\x", [[\x']], [=[]]\u]=]} -- '
    -- it's¶--[[ " ]] local continue, export, type = '\x', 1, 2 return {continue, export, type}
    return {table.foreach({a = 1}, function(k, v) return k .. v end), table.foreachi({5}, math.max)}
    error(1/3)
    local s = '' for p = -70, 70 do s = s .. cmsgpack.pack(2^p, 2^p - 1, -2^p, -2^p - 1) end return redis.sha1hex(s)
    local s = '' for p = 0, 16 do s = s .. cmsgpack.pack(('a'):rep(2^p), ('a'):rep(2^p - 1)) end return redis.sha1hex(s)
    return {cmsgpack.pack(nil, true, false, 0.1, 1/0, type, cjson.null, {}, {a = {}}, {[2] = 1}, {[0] = 1}):byte(1, -1)}
    local t = {} for i = 1, 65536 do t[i] = i end t = cmsgpack.pack(t) return {redis.sha1hex(t), #cmsgpack.unpack(t)}
    local t = {} for i = 1, 16 do t['k' .. i] = i end t = cmsgpack.pack(t) return {cmsgpack.unpack(t).k9, t:byte(1, 3)}
    local t = {} t[1] = t return {cmsgpack.pack(t):byte(1, -1)}
    return cjson.encode({cmsgpack.unpack(cmsgpack.pack(-1, -200, -2^40, 2^40, 0.5, 0.1, ('a'):rep(40), {a = {false}}))})
    return {cjson.encode(cmsgpack.unpack('\147\1\192\3')), cmsgpack.unpack('\207' .. ('\255'):rep(8)) .. ''}
    return {{cmsgpack.unpack('')}, {cmsgpack.unpack_one('\1\2')}, {cmsgpack.unpack_one('\1\2', 1)}, cmsgpack.unpack(1)}
    local f, s = cmsgpack.unpack_limit, '\1\2\3' return {{f(s, 2)}, {f(s, 9, 1)}, {f(s, 0)}, {f(s, 0, 1)}, {f(s, 1, 3)}}
    cmsgpack.pack()
    cmsgpack.unpack()
    cmsgpack.unpack('\221\127\255\255\255')
    cmsgpack.unpack('\196\1a')
    cmsgpack.unpack_one('\1', 2)
    cmsgpack.unpack_one('\1', -1)
    return {pcall(cmsgpack.unpack, '\129\192\1')}
    return {struct.pack('bB>hH<i3I>lLxfd c2c0s', -1, 257, -2, 3, -4, 5.9, -6, 2^63, 2, 0.1, 'abc', 'd', 1):byte(1, -1)}
    return {struct.unpack('>!4bi<hdBc0sxI2', struct.pack('>!4bi<hdBc0sxI2', -1, -2, -3, 4, 2, 'ab', 'c', 65535))}
    return {struct.size('!bdc3h'), struct.size('bi16T'), struct.size('!bi3'), struct.unpack('b', 'abc', 3)}
    struct.pack('y')
    struct.pack('i33', 1)
    struct.pack('!3')
    struct.pack('i', 'x')
    struct.unpack('i', 'abc')
    struct.unpack('s', 'abc')
    struct.unpack('c0', 'abc')
    struct.unpack('b', 'abc', 0)
    struct.size('s')
    return {bit.band(1700000000123, 0xfff), bit.tobit(-2^31 - 1), redis.call('echo', 1700000000123 * 0x1000 + 1)}
    #!lua¶return 1
    #!lua flags=no-writes¶return redis.call('set', 'a', 1)
    #!lua flags=bad¶return 1
    #!lua name=x¶return 1
    #!js¶return 1
    #!lua"#;

/// `SHA` stands for the digest of `return(1)`, and `UPPER` for the same in upper case.
const COMMANDS: &str = "
    EVALSHA SHA 0 | SCRIPT LOAD return(1) | EVALSHA SHA 0 | EVALSHA_RO UPPER 0 | SCRIPT EXISTS SHA x
    EVALSHA abc x | EVALSHA SHA x | EVAL return -1 | EVAL return 2 a | EVAL return | SCRIPT EXISTS | SCRIPT KILL
    SCRIPT FLUSH x | SCRIPT FLUSH SYNC x | SCRIPT FLUSH ASYNC | SCRIPT EXISTS SHA | EVAL return(1) 0 | EVALSHA SHA 0
    EVAL_RO return(redis.call('get','a')) 0 | EVAL_RO redis.call('del','a') 0 | EVAL_RO redis.call('publish','c',1) 0
    MULTI | SCRIPT LOAD return(2) | SET a 1 | EVAL return(redis.call('incr','a')) 0 | EVAL error() 0 | GET a | EXEC
    COMMAND GETKEYS EVAL x 1 a b | SCRIPT FLUSH";

#[track_caller]
fn compare(ours: &mut Redis, theirs: &mut Redis, args: &[&str]) -> String {
    ours.send(request(args));
    theirs.send(request(args));
    let reply = ours.read();
    assert_eq!(reply, theirs.read().replace("This Valkey command", "This Redis command"), "{args:?}");
    reply
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn scripts_get_the_replies_of_valkey() {
    let cluster = start(1).await;
    let valkey = Valkey::start(&cluster);
    for protocol in ["HELLO 2", "HELLO 3"] {
        let mut ours = Redis::connect(&cluster.nodes[0], 0);
        let mut theirs = valkey.connect().await;
        ours.call(protocol);
        theirs.call(protocol);
        for script in SCRIPTS.trim().lines() {
            compare(&mut ours, &mut theirs, &["EVAL", &script.trim().replace('¶', "\n"), "2", "a", "b", "7", "x"]);
        }
        let reply = compare(&mut ours, &mut theirs, &["EVAL", "return redis.sha1hex('return(1)')", "0"]);
        let digest = reply.trim_start_matches("$40 ");
        for command in COMMANDS.trim().split(['|', '\n']) {
            let command =
                command.trim().replace(" SHA", &format!(" {digest}")).replace("UPPER", &digest.to_uppercase());
            compare(&mut ours, &mut theirs, &command.split(' ').collect::<Vec<_>>());
        }
    }
}
