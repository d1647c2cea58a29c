-- Builds a script's environment and runs it. Returns "returned", "failed" or "stopped", and the result or the error.
--
-- The time limit is checked only between Lua instructions, so each library function that could run for long is replaced or guarded.

local native, script, keys, arguments = ...
local search, sub, concat, floor = native.search, string.sub, table.concat, math.floor
local raw_pcall, raw_unpack, raw_rep, raw_sort = pcall, unpack, string.rep, table.sort

-- Errors

local function is_limit(problem)
  return native.is_stopped() or (type(problem) ~= "table" and search(tostring(problem), "not enough memory", 0, true))
end

-- An error of a native function, as its first line.
local function plain(problem)
  if type(problem) ~= "userdata" then return problem end
  return (select(3, search(tostring(problem), "^([^\n]*)", 0, false)))
end

-- A script cannot catch a limit, and catches the error of a command as its text.
local function caught(ok, problem, ...)
  if ok then return ok, problem, ... end
  if is_limit(problem) then error(problem, 0) end
  return false, type(problem) == "table" and rawget(problem, "err") or plain(problem)
end

local function protected(f, ...) return caught(raw_pcall(f, ...)) end

-- The handler runs after the stack is unwound, because the time limit does not interrupt a real one.
local function handled(handler, ok, ...)
  if ok then return ok, ... end
  return false, (select(2, protected(handler, ...)))
end

-- Strings

local function find(text, pattern, init, is_plain)
  local length = string.len(text)
  init = floor(tonumber(init or 1))
  return search(text, pattern, math.min(math.max(init < 0 and length + init or init - 1, 0), length), is_plain and true or false)
end

local function captures(text, first, last, ...)
  if not first then return nil end
  if select("#", ...) == 0 then return sub(text, first, last) end
  return ...
end

local function gmatch(text, pattern)
  local from = 0
  local function advance(first, last, ...)
    if not first then return nil end
    from = math.max(first, last)
    return captures(text, first, last, ...)
  end
  if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
  return function() return advance(search(text, pattern, from, false)) end
end

local function replacement(with, whole, ...)
  if type(with) == "table" then return with[...] end
  if type(with) == "function" then return (with(...)) end
  local pieces = {}
  for literal, escaped in gmatch(with, "([^%%]*)%%?(.?)") do
    local index = tonumber(escaped)
    pieces[#pieces + 1] = literal .. (index == 0 and whole or index and assert(select(index, ...), "invalid capture index") or escaped)
  end
  return concat(pieces)
end

local function gsub(text, pattern, with, most)
  local pieces, copied, from, count = {}, 0, 0, 0
  local function replace(first, last, ...)
    if not first then return false end
    local whole = sub(text, first, last)
    pieces[#pieces + 1] = sub(text, copied + 1, first - 1) .. (replacement(with, whole, captures(text, first, last, ...)) or whole)
    copied, from, count = last, math.max(first, last), count + 1
    return sub(pattern, 1, 1) ~= "^"
  end
  while count < (most or math.huge) and replace(search(text, pattern, from, false)) do end
  return concat(pieces) .. sub(text, copied + 1), count
end

string.find, string.gmatch, string.gfind, string.gsub, string.dump = find, gmatch, gmatch, gsub, nil
function string.match(text, pattern, init) return captures(text, find(text, pattern, init)) end
function string.rep(text, count) return text == "" and "" or raw_rep(text, count) end

-- Tables. A table with gaps can have a length far beyond its memory.

-- A script can change the libraries, so this uses none.
local function checked(index)
  index = tonumber(index)
  if not (index and index >= -2 ^ 23 and index <= 2 ^ 23) then error("index out of range", 3) end
  return index
end

for _, name in ipairs({ "insert", "remove" }) do
  local raw = table[name]
  table[name] = function(list, ...)
    checked(#list)
    if select("#", ...) > 1 then checked((...)) end
    return raw(list, ...)
  end
end

function table.sort(list, less)
  raw_sort(list, less and function(a, b) return (less(a, b)) end or function(a, b) return a < b end)
end

table.foreach, table.foreachi = nil, nil

local function safe_unpack(list, first, last) return raw_unpack(list, checked(first or 1), checked(last or #list)) end

-- Random numbers, by the generator of Park and Miller. The library's own is shared by the whole process.

local state
function math.randomseed(seed) state = floor(tonumber(seed)) % 2147483646 + 1 end
function math.random(low, high)
  for _ = 1, 2 do state = state * 48271 % 2147483647 end
  local fraction = (state - 1) / 2147483646
  if not low then return fraction end
  if not high then low, high = 1, low end
  assert(floor(low) <= floor(high), "interval is empty")
  return floor(low) + floor(fraction * (floor(high) - floor(low) + 1))
end
math.randomseed(native.seed)

-- bit: 32-bit operations with signed results

local function unsigned(number) return floor(number + 0.5) % 2 ^ 32 end
local function signed(number) return (unsigned(number) + 2 ^ 31) % 2 ^ 32 - 2 ^ 31 end
local function folded(operation)
  return function(result, ...)
    for _, number in ipairs({ ... }) do result = native.bits(string.byte(operation), unsigned(result), unsigned(number)) end
    return signed(result)
  end
end

local bit = { tobit = signed, band = folded("&"), bor = folded("|"), bxor = folded("^") }
function bit.bnot(number) return -1 - signed(number) end
function bit.lshift(number, by) return signed(unsigned(number) * 2 ^ (by % 32) % 2 ^ 32) end
function bit.rshift(number, by) return signed(floor(unsigned(number) / 2 ^ (by % 32))) end
function bit.arshift(number, by) return floor(signed(number) / 2 ^ (by % 32)) end
function bit.rol(number, by) return bit.bor(bit.lshift(number, by), bit.rshift(number, -by)) end
function bit.ror(number, by) return bit.rol(number, -by) end
function bit.bswap(number) return bit.bor(bit.rol(bit.band(number, 0xff00ff00), 8), bit.ror(bit.band(number, 0xff00ff), 8)) end
function bit.tohex(number, digits)
  digits = digits or 8
  local text = string.format(digits < 0 and "%08X" or "%08x", unsigned(number))
  return sub(text, 9 - math.min(math.abs(digits), 8))
end

-- cjson

local ESCAPES = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", ["\b"] = "b", ["\f"] = "f", ["\n"] = "n", ["\r"] = "r", ["\t"] = "t" }

local function escape(character) return "\\" .. (ESCAPES[character] or string.format("u%04x", string.byte(character))) end

-- The length of a table whose keys are all positive integers.
local function array_length(value)
  local length, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    length, count = math.max(length, key), count + 1
  end
  assert(length <= 10 or length <= 2 * count, "Cannot serialise table: excessively sparse array")
  return length
end

local function encode(value, depth)
  local kind, items = type(value), {}
  if value == nil or value == native.null then return "null" end
  if kind == "boolean" or (kind == "number" and value - value == 0) then return tostring(value) end
  if kind == "string" then return '"' .. gsub(value, '[%c"\\/]', escape) .. '"' end
  assert(kind == "table" and depth < 1000, "Cannot serialise " .. kind .. ": not supported, or nested too deeply")
  for index = 1, array_length(value) do items[index] = encode(value[index], depth + 1) end
  if #items > 0 then return "[" .. concat(items, ",") .. "]" end
  for key, item in pairs(value) do
    assert(type(key) == "string" or type(key) == "number", "Cannot serialise table: a key must be a number or a string")
    items[#items + 1] = encode(tostring(key)) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(items, ",") .. "}"
end

local cjson = { null = native.null }
function cjson.encode(value) return encode(value, 0) end
function cjson.decode(text)
  local value, problem = native.decode(text)
  if problem then error(problem, 2) end
  return value
end

-- redis

local redis = { pcall = native.call, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
function redis.call(...)
  local reply = native.call(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end
function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error("wrong number of arguments", 2) end
  return native.sha1(...)
end
function redis.status_reply(text) return { ok = text } end
function redis.error_reply(text)
  text = sub(text, sub(text, 1, 1) == "-" and 2 or 1)
  return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end
-- The node's log is not for clients, and scripts are always replicated by their effects.
function redis.log() end
function redis.replicate_commands() return true end

local globals = {
  KEYS = keys, ARGV = arguments, redis = redis, server = redis, cjson = cjson, bit = bit,
  pcall = protected, xpcall = function(f, handler) return handled(handler, protected(f)) end, unpack = safe_unpack,
}
for _, name in ipairs({
  "_VERSION", "assert", "error", "getmetatable", "ipairs", "math", "next", "pairs", "rawequal", "rawget", "rawset", "select",
  "setmetatable", "string", "table", "tonumber", "tostring", "type",
}) do
  globals[name] = _G[name]
end

globals._G = setmetatable({}, {
  __index = function(_, name)
    return globals[name] or error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
  __metatable = false,
})

local ok, result = raw_pcall(setfenv(script, globals._G))
if ok then return "returned", result end
if is_limit(result) then return "stopped" end
if type(result) ~= "table" then return "failed", { err = "ERR " .. tostring(plain(result)) } end
return "failed", type(rawget(result, "err")) == "string" and result or { err = "ERR unknown error" }
