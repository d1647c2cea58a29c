-- The `cjson` library. Its options last for one script.

local native, on_change = ...
local gsub, concat = string.gsub, table.concat

local options = {
  encode_sparse_array = { false, 2, 10 }, encode_max_depth = { 1000 }, decode_max_depth = { 1000 }, encode_number_precision = { 14 },
  encode_keep_buffer = { true }, encode_invalid_numbers = { false },
}

local ESCAPES = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", ["\b"] = "b", ["\f"] = "f", ["\n"] = "n", ["\r"] = "r", ["\t"] = "t" }

local function escape(character) return "\\" .. (ESCAPES[character] or string.format("u%04x", string.byte(character))) end

-- The length of a table whose keys are all positive integers.
local function array_length(value)
  local length, count = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    length, count = math.max(length, key), count + 1
  end
  local converts, ratio, safe = unpack(options.encode_sparse_array)
  if ratio == 0 or length <= safe or length <= ratio * count then return length end
  assert(converts, "Cannot serialise table: excessively sparse array")
  return 0
end

local function encode_number(value)
  if value - value == 0 then return string.format("%." .. options.encode_number_precision[1] .. "g", value) end
  local invalid = assert(options.encode_invalid_numbers[1], "Cannot serialise number: must not be NaN or Inf")
  return invalid == "null" and "null" or value ~= value and "nan" or tostring(value)
end

local function encode(value, depth)
  local kind, items = type(value), {}
  if value == nil or value == native.null then return "null" end
  if kind == "boolean" then return tostring(value) end
  if kind == "number" then return encode_number(value) end
  if kind == "string" then return '"' .. gsub(value, '[%c"\\/]', escape) .. '"' end
  assert(kind == "table", "Cannot serialise " .. kind .. ": type not supported")
  assert(depth < options.encode_max_depth[1], "Cannot serialise, excessive nesting")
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
  local value, problem = native.decode(text, options.decode_max_depth[1])
  if problem then error(problem, 2) end
  return value
end

for name, values in pairs(options) do
  cjson[name] = function(...)
    on_change()
    for index = 1, #values do
      local value = select(index, ...)
      if value == "on" or value == "off" then value = value == "on" end
      if value ~= nil then values[index] = value end
    end
    return unpack(values)
  end
end

return cjson
