//! What a script can do in the sandbox, and what ends it.

use bytes::Bytes;
use kvorum_lua::{Abort, Call, Host, LogLevel, Outcome, STACK_BYTES, Sandbox, Script, Value};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

const MEMORY_BYTES: usize = 16 << 20;

/// Replies with the arguments of a command, except to the few that it knows.
#[derive(Default)]
struct TestHost {
    stop: Arc<AtomicBool>,
    log: Vec<(LogLevel, String)>,
    calls: usize,
}

impl Host for TestHost {
    fn call(&mut self, args: Vec<Bytes>) -> Option<Value> {
        self.calls += 1;
        match &args[0][..] {
            b"fail" => Some(Value::Error("ERR failed".to_owned())),
            b"null" => Some(Value::Null),
            b"map" => Some(Value::Map(vec![Value::Bulk("a".into()), Value::Double("1.5".to_owned())])),
            b"abort" => None,
            b"stop-soon" => {
                let stop = self.stop.clone();
                let timer = move || {
                    thread::park_timeout(Duration::from_millis(20));
                    stop.store(true, Ordering::Relaxed);
                };
                thread::Builder::new().spawn(timer).expect("a thread");
                Some(Value::Null)
            }
            _ => Some(Value::Array(args.into_iter().map(Value::Bulk).collect())),
        }
    }

    fn log(&mut self, level: LogLevel, message: &str) {
        self.log.push((level, message.to_owned()));
    }
}

struct Fixture {
    sandbox: Sandbox,
    host: TestHost,
}

fn with_sandbox(test: fn(&mut Fixture)) {
    let body = move || test(&mut Fixture { sandbox: Sandbox::new(MEMORY_BYTES), host: TestHost::default() });
    // Half of the stack, so that the tests show a margin.
    let thread = thread::Builder::new().stack_size(STACK_BYTES / 2).spawn(body).expect("a thread");
    thread.join().expect("the test passes");
}

fn text(value: &Value) -> String {
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Array(items) => format!("[{}]", items.iter().map(text).collect::<Vec<_>>().join(" ")),
        other => format!("{other:?}"),
    }
}

impl Fixture {
    fn run(&mut self, source: &str) -> Result<Outcome, Abort> {
        let script = Script::compile(source.as_bytes()).expect(source);
        self.host = TestHost::default();
        let stop = self.host.stop.clone();
        let call = Call { script: &script, keys: &["key".into()], arguments: &["7".into()], seed: 1, stop: &stop };
        self.sandbox.run(&call, &mut self.host)
    }

    #[track_caller]
    fn returns(&mut self, source: &str, expected: &str) {
        match self.run(source) {
            Ok(Outcome::Returned(value)) => assert_eq!(text(&value), expected, "{source}"),
            other => panic!("{source} gave {other:?}"),
        }
    }

    #[track_caller]
    fn raises(&mut self, source: &str, part: &str) {
        match self.run(source) {
            Ok(Outcome::Raised(error)) => assert!(error.contains(part), "{source} raised {error}"),
            other => panic!("{source} gave {other:?}"),
        }
    }

    /// Also when the script tries to catch it.
    #[track_caller]
    fn aborts(&mut self, body: &str, reason: Abort) {
        let guards = ["f()", "pcall(f)", "xpcall(f, function() return 1 end)", "while true do pcall(pcall, f) end"];
        for guard in guards {
            assert_eq!(self.run(&format!("local function f() {body} end {guard}")), Err(reason), "{guard}: {body}");
        }
        self.returns("return 1", "1");
    }
}

#[test]
fn values_are_converted_as_in_redis() {
    with_sandbox(|lua| {
        lua.returns("return {KEYS[1], ARGV[1] + 1, 3.9, -3.9, true, false, nil, 5}", "[key 8 3 -3 1 Null]");
        lua.returns(
            "return redis.call(1e15, 2^63, 0.1, 1e-7, -0)",
            "[1000000000000000 9223372036854776000 0.1 1e-7 0]",
        );
        lua.returns("return {type(redis.call('null')), server.call('map')}", "[boolean [a 1.5]]");
        lua.returns("redis.setresp(3) return {type(redis.call('null')), redis.call('map').map.a.double}", "[nil 1]");
        lua.returns("redis.setresp(3) return false", "Boolean(false)");
        lua.returns("return false", "Null");
        lua.returns("return {{ok = 'a'}, redis.error_reply('b')}", r#"[Status("a") Error("ERR b")]"#);
        lua.returns("return setmetatable({}, {__index = function() return 1 end})", "[]");
        lua.returns("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        lua.returns("local t = {3, 1, 2} table.sort(t) return {unpack(t)}", "[1 2 3]");
        lua.returns("return {('a.b'):find('.', 1, true), (('ab'):gsub('%a', string.upper))}", "[2 AB]");
    });
}

#[test]
fn errors_have_their_line_and_pcall_sees_text() {
    with_sandbox(|lua| {
        lua.raises("\n\nredis.call('fail')", "ERR failed script: on @user_script:3.");
        lua.raises("#!lua\nerror('x')", "ERR user_script:2: x script: on @user_script:2.");
        lua.raises("string.find()", "ERR invalid argument #1 to 'find'");
        lua.returns("return {pcall(redis.call, 'fail')}", "[Null ERR failed]");
        lua.returns("return {pcall(cjson.decode, '')}", "[Null Expected value but found T_END at character 1]");
        lua.returns("return redis.pcall('fail').err", "ERR failed");
        lua.returns("return redis.pcall('get', {}).err", "ERR Command arguments must be strings or integers");
        lua.returns("return {pcall(error, cjson.null)}", "[Null Null]");
        lua.returns("return {xpcall(error, string.upper, 'x')}", "[Null X]");
    });
}

#[test]
fn json_and_bit_give_the_results_of_redis() {
    with_sandbox(|lua| {
        lua.returns(
            r"return cjson.encode({1, {a = {}}, 'a/\n\1', 1e15, 1/3, 1e-5, -0.5, true, cjson.null, {[2] = 0}})",
            r#"[1,{"a":{}},"a\/\n\u0001",1e+15,0.33333333333333,1e-05,-0.5,true,null,[null,0]]"#,
        );
        lua.returns(r#"return cjson.decode(' {"a": [1e2, "\\u00e9\\ud83d\\ude00\\t"]} ').a"#, "[100 é😀\t]");
        lua.returns(r"return cjson.decode(cjson.encode('\255\0')) == '\255\0'", "1");
        lua.raises("cjson.encode({[30] = 1})", "user_script:1: Cannot serialise table: excessively sparse array");
        lua.raises("cjson.decode('[1 2]')", "Expected comma or array end but found T_NUMBER at character 4");
        lua.raises(r#"cjson.decode('"\\ud800"')"#, "invalid unicode escape code at character 2");
        lua.returns(
            "return {bit.tobit(2^32 + 5), bit.bnot(0), bit.band(-1, 255, 15), bit.lshift(1, 31), bit.lshift(1, 33), \
             bit.rshift(-1, 28), bit.arshift(-256, 4), bit.bswap(1), bit.tohex(255, -4), bit.tobit(1.5)}",
            "[5 -1 15 -2147483648 2 15 -16 16777216 00FF 2]",
        );
    });
}

#[test]
fn strings_and_numbers_are_those_of_lua_51() {
    with_sandbox(|lua| {
        lua.returns(
            "return {tostring(19.99 * 100), 0.1 + 0.2 .. '', table.concat({1/3, 1e14, -1/0}, ' '), \
             ('%s'):format(2^53)}",
            "[1999 0.3 0.33333333333333 1e+14 -inf 9.007199254741e+15]",
        );
        lua.returns("return {('a.b'):gsub('(%.)', '%-%1%%1')}", "[a-.%1b 1]");
        lua.returns("return {('abc'):sub(2, 2^40), ('abc'):find('', 9)}", "[bc 4 3]");
        lua.returns(r#"--[=[ ]] ' ]=] return {'\x4"\u', "\\x\"\x", [[\x']]} -- '"#, r#"[x4"u \x"x \x']"#);
    });
}

#[test]
fn escapes_of_earlier_releases_keep_their_meaning() {
    with_sandbox(|lua| {
        lua.returns(r"return {'\x41\z  \u{42}', (' ag'):match('%g+')}", "[AB ag]");
    });
}

#[test]
fn packed_values_round_trip() {
    with_sandbox(|lua| {
        let numbers = "for power = -70, 70 do for _, n in ipairs({2^power, 2^power - 1, -2^power, -2^power - 1}) do \
                       assert(cmsgpack.unpack(cmsgpack.pack(n)) == n, n) end end";
        lua.returns(numbers, "Null");
        lua.returns(r"return cmsgpack.pack({1, {a = true}}, -33, {}) == '\146\1\129\161a\195\208\223\144'", "1");
        lua.returns("return {cmsgpack.unpack_limit(cmsgpack.pack(1, 'a', {2}, 3), 2, 1)}", "[5 a [2]]");
        lua.returns("return {struct.unpack('>hBc0s', struct.pack('>hBc0s', -2, 2, 'ab', 'c'))}", "[-2 ab c 8]");
    });
}

#[test]
fn packing_is_bounded() {
    with_sandbox(|lua| {
        for marker in [219, 221, 223] {
            lua.raises(&format!(r"cmsgpack.unpack(('\{marker}\255\255\255\255'):rep(900))"), "Missing bytes in input.");
        }
        lua.raises(r"cmsgpack.unpack(('\145'):rep(1e6))", "at most 1000 tables");
        lua.raises(r"cmsgpack.unpack(('\144'):rep(1e6))", "at most 8000 values");
        lua.raises("struct.unpack(('c'):rep(1e6), ('a'):rep(1e6))", "at most 8000 values");
        lua.raises("struct.unpack('c2000000000', 'a', 2^70)", "data string too short");
        lua.returns("local t = {} t[1] = t return #cmsgpack.pack(t)", "17");
        let cycles = "local t = {} for i = 1, 50 do t[i] = t end";
        lua.aborts(&format!("{cycles} redis.call('stop-soon') cmsgpack.pack(t)"), Abort::Stopped);
        lua.aborts(&format!("{cycles} t[1] = ('a'):rep(2^20) cmsgpack.pack(t)"), Abort::Memory);
        assert_eq!(lua.run(r"pcall(cmsgpack.unpack, '\221\1\0\0\0' .. ('\144'):rep(1e6))"), Err(Abort::Memory));
    });
}

#[test]
fn script_reaches_nothing_shared() {
    with_sandbox(|lua| {
        for name in ["require", "getfenv", "setfenv", "debug", "io", "print", "newproxy", "collectgarbage", "buffer"] {
            lua.raises(&format!("return {name}"), "nonexistent global variable");
        }
        for name in ["loadstring", "coroutine"] {
            lua.raises(&format!("return {name}"), &format!("does not support {name}"));
        }
        for change in ["x = 1", "rawset(_G, 'x', 1)", "redis.call = nil", "setmetatable(math, {})"] {
            lua.raises(change, "readonly table");
        }
        let count_writable = "
            local seen, writable = {[KEYS] = true, [ARGV] = true}, 0
            local function visit(value)
                if value == nil or type(value) == 'number' or seen[value] then return end
                seen[value] = true
                visit(getmetatable(value))
                if type(value) ~= 'table' then return end
                if pcall(rawset, value, 'x', nil) then writable = writable + 1 end
                for _, field in pairs(value) do visit(field) end
            end
            visit(_G)
            return {writable, seen[cjson], seen[string]}";
        lua.returns(count_writable, "[0 1 1]");
        for _ in 0..2 {
            lua.returns("local function f() KEYS[2] = (KEYS[2] or 0) + 1 end f() return KEYS[2]", "1");
        }
        let first = lua.run("return math.random(1e9)");
        lua.returns("math.randomseed(5)", "Null");
        assert_eq!(lua.run("return math.random(1e9)"), first);
    });
}

#[test]
fn only_text_compiles() {
    with_sandbox(|_| {
        let refusal = |source: &[u8]| Script::compile(source).expect_err("a refusal").0;
        let bytecode = mlua::chunk::Compiler::new().compile("return 1").expect("valid");
        assert!(refusal(&bytecode).starts_with("Error compiling script (new function): user_script:1: "));
        assert!(refusal(&vec![b' '; 300_000]).contains("at most 256 KiB"));
        assert_eq!(refusal(b"#!lua flags=x\n"), "Unexpected flag in script shebang: x");
        assert!(Script::compile(b"#!lua flags=allow-oom,no-writes\n").expect("valid").is_read_only);
        for step in ["(", "{", "-  ", "a..", "a+", "a.", "f()", "function() return ", "a[1]", "`{"] {
            let source = format!("return {}", step.repeat(10_000));
            assert!(refusal(source.as_bytes()).starts_with("Error compiling"), "{step}");
        }
        let deepest = format!("return {}1{}", "(".repeat(990), ")".repeat(990));
        assert!(Script::compile(deepest.as_bytes()).is_ok());
    });
}

#[test]
fn stop_flag_ends_every_kind_of_loop() {
    with_sandbox(|lua| {
        let long_strings = "local s = ('a'):rep(2^21) local t = {s .. 'b', s .. 'c'} \
                            for i = 3, 50000 do t[i] = t[i % 2 + 1] end";
        let loops = [
            "redis.call('stop-soon') while true do end".to_owned(),
            "redis.call('stop-soon') string.find(('a'):rep(200), ('a*'):rep(20) .. 'b')".to_owned(),
            format!("{long_strings} redis.call('stop-soon') table.sort(t)"),
        ];
        for body in loops {
            lua.aborts(&body, Abort::Stopped);
        }
        lua.raises("string.find(('a'):rep(2^22), ('a'):rep(2^21) .. 'b', 1, true)", "product above 2^30");
        lua.aborts("redis.pcall('abort')", Abort::Stopped);
        assert_eq!(lua.run("pcall(redis.call, 'abort') redis.call('other')"), Err(Abort::Stopped));
        assert_eq!(lua.host.calls, 1);
    });
}

#[test]
fn stop_flag_ends_code_without_calls_or_loops() {
    with_sandbox(|lua| {
        // Each sum parses two strings of 4 MiB, so all of them would take minutes.
        let sums = "n=s+s ".repeat(30_000);
        let body = format!("local n local s = ('0'):rep(2^22) redis.call('stop-soon') {sums} return n");
        lua.aborts(&body, Abort::Stopped);
    });
}

#[test]
fn memory_is_bounded() {
    with_sandbox(|lua| {
        let large = "local s = ('a'):rep(2^20) local t = {} for i = 1, 100 do t[i] = s end";
        lua.aborts("string.rep('a', 2^29)", Abort::Memory);
        lua.aborts("local t = {} while true do t = {t, 1, 2, 3, 4, 5, 6, 7, 8, 9} end", Abort::Memory);
        lua.aborts("local s = 'a' while true do s = s .. s end", Abort::Memory);
        lua.aborts(&format!("{large} table.concat(t)"), Abort::Memory);
        assert_eq!(lua.run(&format!("{large} pcall(cjson.encode, t)")), Err(Abort::Memory));
        lua.aborts(&format!("{large} redis.call(unpack(t))"), Abort::ArgumentBytes);
        assert_eq!(lua.run(&format!("{large} return t")), Err(Abort::ReplyBytes));
        lua.returns("for _ = 1, 100 do local garbage = ('a'):rep(2^18) end return 1", "1");
    });
}

#[test]
fn recursion_is_bounded() {
    with_sandbox(|lua| {
        assert_eq!(lua.run("local t = {} t[1] = t return t"), Err(Abort::ReplyDepth));
        assert_eq!(lua.run("local t = {} t.map = {[t] = t} return t"), Err(Abort::ReplyDepth));
        lua.raises("local function f() f() end f()", "stack overflow");
        lua.raises("local function f() string.gsub('a', 'a', f) end f()", "stack overflow");
        lua.raises("cjson.decode(('['):rep(2000))", "too many nested data structures (1001) at character 1001");
        let nested = "local t = {} t.a = t local function f(n) if n == 0 then cjson.encode(t) end \
                      string.gsub('a', 'a', function() f(n - 1) end) end f(180)";
        lua.raises(nested, "excessive nesting (1001)");
    });
}

#[test]
fn log_is_bounded() {
    with_sandbox(|lua| {
        lua.returns("for i = 1, 99 do redis.log(redis.LOG_WARNING, i, ('a'):rep(9999)) end", "Null");
        assert_eq!(lua.host.log.len(), 16);
        assert_eq!(lua.host.log[0], (LogLevel::Warning, format!("1 {}", "a".repeat(1_022))));
    });
}
