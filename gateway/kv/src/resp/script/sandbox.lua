-- Builds the environment of scripts, and returns the function that runs one. Nothing that a script can change outlasts its call.
--
-- The time limit is checked only between Lua instructions, so each library function that could run for long is replaced or guarded.

local native = ...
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
  while count < floor(most or math.huge) and replace(search(text, pattern, from, false)) do end
  return concat(pieces) .. sub(text, copied + 1), count
end

string.find, string.gmatch, string.gfind, string.gsub = find, gmatch, gmatch, gsub
function string.match(text, pattern, init) return captures(text, find(text, pattern, init)) end
function string.rep(text, count) return text == "" and "" or raw_rep(text, count) end

-- Tables. A table with gaps can have a length far beyond its memory.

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

for _, name in ipairs({ "foreach", "foreachi" }) do
  local raw = table[name]
  table[name] = function(list, visit) return raw(list, function(key, value) return (visit(key, value)) end) end
end

local function safe_unpack(list, ...)
  local first, last = ...
  checked(first or 1)
  checked(last or #list)
  return raw_unpack(list, ...)
end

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

-- redis

local FEW_ARGUMENTS = 16
local is_resp3 = false
local redis = { REDIS_VERSION = native.version, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
function redis.setresp(version)
  if version ~= 2 and version ~= 3 then error("RESP version must be 2 or 3.", 2) end
  is_resp3 = version == 3
end
local function call(...)
  local count = select("#", ...)
  if count > FEW_ARGUMENTS then return native.call_with_list(is_resp3, { ... }, count) end
  return native.call(is_resp3, ...)
end
redis.pcall = call
function redis.call(...)
  local reply = call(...)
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
  return { err = find(text, " ", 1, true) and text or text == "" and "ERR" or "ERR " .. text }
end
-- The node's log is not for clients, and scripts are always replicated by their effects.
function redis.log() end
function redis.replicate_commands() return true end

-- Globals. They and the libraries are empty tables that forward reads and refuse writes.

local contents = setmetatable({}, { __mode = "k" })

local function refuse() error("Attempt to modify a readonly table", 2) end
local sealed = setmetatable({}, { __newindex = refuse, __metatable = false })
contents[sealed] = {}

local function read_only(content)
  local proxy = setmetatable({}, { __index = content, __newindex = refuse, __metatable = sealed })
  contents[proxy] = content
  return proxy
end

local function writable(change)
  return function(target, ...)
    if contents[target] then refuse() end
    return change(target, ...)
  end
end

table.insert = writable(table.insert)

local function readable(read) return function(source, ...) return read(contents[source] or source, ...) end end

local safe_next = readable(next)
local function safe_pairs(source)
  if contents[source] then return safe_next, source, nil end
  return pairs(source)
end

-- The metatable of strings leads to the real library.
getmetatable("").__metatable = sealed

local globals = {
  redis = read_only(redis), os = read_only({ clock = native.clock }),
  math = read_only(math), string = read_only(string), table = read_only(table),
  pcall = protected, xpcall = function(f, handler) return handled(handler, protected(f)) end, unpack = safe_unpack,
  next = safe_next, pairs = safe_pairs, rawget = readable(rawget), rawset = writable(rawset), setmetatable = writable(setmetatable),
}
for _, name in ipairs({ "_VERSION", "assert", "error", "getmetatable", "ipairs", "rawequal", "select", "tonumber", "tostring", "type" }) do
  globals[name] = _G[name]
end
globals.server = globals.redis

-- A library calls `on_change` when a script sets one of its options, and is then loaded again for the next script.
local libraries, is_library_changed = {}, false
local function on_change() is_library_changed = true end

setmetatable(globals, { __index = function(_, name)
  if libraries[name] then return libraries[name] end
  local library = native.library(name)
  if not library then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
  libraries[name] = read_only(library(native, on_change))
  return libraries[name]
end })
globals._G = read_only(globals)

function globals.loadstring(source, name)
  assert(not native.is_stopped())
  local loaded, problem = native.load(source, name)
  return loaded and setfenv(loaded, globals._G), problem
end

-- Returns whether the script returned or failed, or nil if it was stopped; then the result or the error, and whether it chose RESP 3.
return function(script, keys, arguments, seed)
  if is_library_changed then libraries, is_library_changed = {}, false end
  globals.KEYS, globals.ARGV, is_resp3 = keys, arguments, false
  state = seed % 2147483646 + 1
  local ok, result = raw_pcall(setfenv(script, globals._G))
  globals.KEYS, globals.ARGV = false, false
  if ok then return true, result, is_resp3 end
  if is_limit(result) then return nil end
  if type(result) ~= "table" then return false, { err = "ERR " .. tostring(plain(result)) } end
  return false, type(rawget(result, "err")) == "string" and result or { err = "ERR unknown error" }
end
