-- The globals of a script, and the function that runs one.
--
-- Invariant: every table that two runs can both reach is frozen, and no function of the allow list can run for long
-- without an interrupt.

local native = ...
local freeze = table.freeze

-- One step of a search, which no interrupt divides, can take the product of the two lengths.
local SEARCH_STEPS_MAX = 2 ^ 30
-- The frames that are searched for the line of an error.
local FRAMES_MAX = 32

-- The state of the current run.
local call_host
local is_resp3
local error_line

local function keep_only(library, names)
    local is_kept = {}
    for name in string.gmatch(names, "%S+") do
        is_kept[name] = true
    end
    for name in pairs(library) do
        if not is_kept[name] then
            library[name] = nil
        end
    end
    return library
end

local function fail(message)
    error({ err = "ERR " .. message })
end

local function has_error_text(value)
    return type(value) == "table" and type(rawget(value, "err")) == "string"
end

-- Protected calls ----------------------------------------------------------------------------------------------------

-- A native function raises an error object only when the run must end.
local function abort_if_fatal(problem)
    if problem == "not enough memory" or (type(problem) == "userdata" and problem ~= native.null) then
        native.out_of_memory()
    end
end

local function finish_pcall(is_ok, ...)
    if is_ok then
        return true, ...
    end
    local problem = ...
    abort_if_fatal(problem)
    if has_error_text(problem) then
        return false, problem.err
    end
    return false, problem
end

local function script_pcall(...)
    return finish_pcall(pcall(...))
end

-- The handler runs after the check for a limit, so that it cannot hide one.
local function finish_xpcall(handler, is_ok, ...)
    if is_ok then
        return true, ...
    end
    local problem = ...
    abort_if_fatal(problem)
    local _, result = script_pcall(handler, problem)
    return false, result
end

local function script_xpcall(body, handler, ...)
    return finish_xpcall(handler, pcall(body, ...))
end

-- The libraries of Lua 5.1 -------------------------------------------------------------------------------------------

keep_only(string, "byte char find format gmatch gsub len lower match rep reverse sub upper")
keep_only(table, "concat getn insert maxn remove sort unpack")
keep_only(os, "clock")

local luau = { find = string.find, gmatch = string.gmatch, gsub = string.gsub, match = string.match, sub = string.sub }

local function check_search(text, pattern)
    if type(text) == "string" and type(pattern) == "string" and #text * #pattern > SEARCH_STEPS_MAX then
        error("the lengths of a string and its pattern have a product above 2^30: search a part of it", 3)
    end
end

-- Luau takes a position as 32 bits, and finds nothing from one beyond the end.
local function position_in(text, position)
    if type(position) == "number" and type(text) == "string" and position > #text then
        return #text + 1
    end
    return position
end

-- In a replacement, Luau allows only a digit or `%` after `%`. Lua 5.1 takes any other character as it is.
local function unescaped(character)
    if character == "" then
        return "\0"
    elseif character ~= "%" and not tonumber(character) then
        return character
    end
    return nil
end

function string.find(text, pattern, start, is_plain)
    check_search(text, pattern)
    return luau.find(text, pattern, position_in(text, start), is_plain)
end

function string.match(text, pattern, start)
    check_search(text, pattern)
    return luau.match(text, pattern, position_in(text, start))
end

function string.gmatch(text, pattern)
    check_search(text, pattern)
    return luau.gmatch(text, pattern)
end

function string.gsub(text, pattern, replacement, count)
    check_search(text, pattern)
    if type(replacement) == "string" and luau.find(replacement, "%", 1, true) then
        replacement = luau.gsub(replacement, "%%(.?)", unescaped)
    end
    return luau.gsub(text, pattern, replacement, count)
end

function string.sub(text, first, last)
    return luau.sub(text, position_in(text, first), position_in(text, last))
end

string.gfind = string.gmatch
math.mod = math.fmod

function table.foreach(items, visit)
    for key, value in pairs(items) do
        local result = visit(key, value)
        if result ~= nil then
            return result
        end
    end
end

function table.foreachi(list, visit)
    for index = 1, #list do
        local result = visit(index, list[index])
        if result ~= nil then
            return result
        end
    end
end

-- Only a comparison that is written in Lua can be interrupted.
local sort = table.sort
function table.sort(list, is_less)
    if is_less == nil then
        return sort(list, function(left, right) return left < right end)
    end
    return sort(list, function(left, right) return is_less(left, right) end)
end

-- bit ----------------------------------------------------------------------------------------------------------------

-- Adding this rounds a number to the nearest integer.
local ROUNDER = 2 ^ 52 + 2 ^ 51

local function unsigned(value)
    local number = tonumber(value)
    if number == nil then
        error("bad argument to a function of 'bit' (number expected, got " .. type(value) .. ")", 0)
    end
    return (number + ROUNDER - ROUNDER) % 2 ^ 32
end

local function signed(bits)
    if bits >= 2 ^ 31 then
        return bits - 2 ^ 32
    end
    return bits
end

local bit = {}

for name, operation in pairs({ tobit = bit32.bor, bnot = bit32.bnot, bswap = bit32.byteswap }) do
    bit[name] = function(value)
        return signed(operation(unsigned(value)))
    end
end

for name, operation in pairs({ band = bit32.band, bor = bit32.bor, bxor = bit32.bxor }) do
    bit[name] = function(first, ...)
        local bits = unsigned(first)
        local others = { ... }
        for index = 1, select("#", ...) do
            bits = operation(bits, unsigned(others[index]))
        end
        return signed(bits)
    end
end

local shifts = {
    lshift = bit32.lshift,
    rshift = bit32.rshift,
    arshift = bit32.arshift,
    rol = bit32.lrotate,
    ror = bit32.rrotate,
}
for name, operation in pairs(shifts) do
    bit[name] = function(value, count)
        return signed(operation(unsigned(value), unsigned(count) % 32))
    end
end

function bit.tohex(value, width)
    local digits = signed(unsigned(width or 8))
    local text = string.format(digits < 0 and "%08X" or "%08x", unsigned(value))
    return string.sub(text, 9 - math.min(math.abs(digits), 8))
end

-- cjson, cmsgpack and struct -----------------------------------------------------------------------------------------

local function results_unless(problem, ...)
    if problem then
        error(problem, 3)
    end
    return ...
end

local function native_library(functions)
    local library = {}
    for name, call in pairs(functions) do
        library[name] = function(...)
            return results_unless(call(...))
        end
    end
    return library
end

local cjson = native_library(native.cjson)
cjson.null = native.null

-- redis --------------------------------------------------------------------------------------------------------------

local redis = {
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
    REPL_NONE = 0,
    REPL_AOF = 1,
    REPL_SLAVE = 2,
    REPL_REPLICA = 2,
    REPL_ALL = 3,
    REDIS_VERSION = "7.4.0",
    REDIS_VERSION_NUM = 0x070400,
    SERVER_NAME = "kvorum",
}

function redis.call(...)
    local reply, is_error = call_host(is_resp3, ...)
    if is_error then
        error(reply)
    end
    return reply
end

function redis.pcall(...)
    return (call_host(is_resp3, ...))
end

function redis.error_reply(text, ...)
    if type(text) ~= "string" or select("#", ...) > 0 then
        return { err = "ERR wrong number or type of arguments" }
    end
    if string.sub(text, 1, 1) == "-" then
        text = string.sub(text, 2)
    end
    -- A single word is a message without a code.
    if not string.find(text, " ", 1, true) then
        text = "ERR " .. text
    end
    return { err = text }
end

function redis.status_reply(text, ...)
    if type(text) ~= "string" or select("#", ...) > 0 then
        return { err = "ERR wrong number or type of arguments" }
    end
    return { ok = text }
end

local function is_text(value)
    return type(value) == "string" or type(value) == "number"
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then
        fail("wrong number of arguments")
    end
    local value = ...
    return native.sha1hex(is_text(value) and tostring(value) or "")
end

function redis.log(level, ...)
    if select("#", ...) == 0 then
        fail("server.log() requires two arguments or more.")
    elseif type(level) ~= "number" then
        fail("First argument must be a number (log level).")
    elseif not (level >= redis.LOG_DEBUG and level <= redis.LOG_WARNING) then
        fail("Invalid log level.")
    end
    local words = {}
    for _, value in pairs({ ... }) do
        if is_text(value) then
            table.insert(words, value)
        end
    end
    native.log(level, table.concat(words, " "))
end

function redis.setresp(...)
    if select("#", ...) ~= 1 then
        fail("server.setresp() requires one argument.")
    end
    local version = tonumber((...))
    if version ~= 2 and version ~= 3 then
        fail("RESP version must be 2 or 3.")
    end
    is_resp3 = version == 3
end

function redis.replicate_commands()
    return true
end

function redis.set_repl(targets)
    if targets ~= redis.REPL_ALL then
        fail("Kvorum replicates every write: set_repl takes only REPL_ALL")
    end
end

function redis.acl_check_cmd()
    fail("Kvorum does not support acl_check_cmd: a script that lacks a grant fails, and writes nothing")
end

-- As in Redis without a debugging session.
function redis.breakpoint()
    return false
end

function redis.debug() end

-- Globals ------------------------------------------------------------------------------------------------------------

local REFUSED = freeze({
    coroutine = "use plain functions",
    load = "send the code as a script",
    loadstring = "send the code as a script",
})

local function missing_global(_, name)
    if REFUSED[name] then
        error("Kvorum does not support " .. name .. " in scripts: " .. REFUSED[name], 2)
    end
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

local allowed = {
    _VERSION = "Lua 5.1",
    assert = assert,
    error = error,
    getmetatable = getmetatable,
    ipairs = ipairs,
    next = next,
    pairs = pairs,
    pcall = script_pcall,
    rawequal = rawequal,
    rawget = rawget,
    rawset = rawset,
    select = select,
    setmetatable = setmetatable,
    tonumber = tonumber,
    tostring = tostring,
    type = type,
    unpack = unpack,
    xpcall = script_xpcall,
    bit = freeze(bit),
    cjson = freeze(cjson),
    cmsgpack = freeze(native_library(native.cmsgpack)),
    math = freeze(math),
    os = freeze(os),
    redis = freeze(redis),
    server = redis,
    string = freeze(string),
    struct = freeze(native_library(native.struct)),
    table = freeze(table),
}
freeze(getmetatable(""))
freeze(setmetatable(allowed, freeze({ __index = missing_global })))
local inherits_allowed = freeze({ __index = allowed })

local function note_line(problem)
    for level = 2, FRAMES_MAX do
        local source, line = debug.info(level, "sl")
        if source == "user_script" then
            error_line = line
            break
        end
    end
    return problem
end

local function error_text(problem)
    local text
    if has_error_text(problem) then
        text = problem.err
    elseif type(problem) == "table" then
        text = "ERR unknown error"
    else
        text = "ERR " .. tostring(problem)
    end
    if error_line then
        return text .. " script: on @user_script:" .. error_line .. "."
    end
    return text
end

-- Returns whether the script returned, its value or the text of its error, and whether it chose RESP3.
return function(script, host, keys, arguments, seed)
    call_host = host
    is_resp3 = false
    error_line = nil
    math.randomseed(seed)
    local globals = setmetatable({ KEYS = keys, ARGV = arguments }, inherits_allowed)
    globals._G = globals
    setfenv(script, freeze(globals))
    local is_ok, result = xpcall(script, note_line)
    setfenv(script, allowed)
    if is_ok then
        return true, result, is_resp3
    end
    abort_if_fatal(result)
    return false, error_text(result), false
end
