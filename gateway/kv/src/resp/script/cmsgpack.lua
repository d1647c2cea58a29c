-- The `cmsgpack` library.

local native = ...
local cmsgpack = {}

function cmsgpack.pack(...)
  local values, count = { ... }, select("#", ...)
  assert(count > 0, "MessagePack pack needs input.")
  for index = 1, count do values[index] = native.pack(values[index]) end
  return table.concat(values)
end

-- Returns the offset after `limit` values, or -1 at the end, and then the values.
function cmsgpack.unpack_limit(text, limit, offset)
  local values, count, length = {}, 0, string.len(text)
  offset = offset or 0
  assert(limit >= 0 and offset >= 0 and offset <= length, "Invalid request to unpack with this offset and limit")
  while offset < length and count < limit do
    local value, left = native.unpack(text, offset)
    count = count + 1
    values[count], offset = value, length - left
  end
  return offset == length and -1 or offset, unpack(values, 1, count)
end

function cmsgpack.unpack_one(text, offset) return cmsgpack.unpack_limit(text, 1, offset) end
function cmsgpack.unpack(text) return select(2, cmsgpack.unpack_limit(text, math.huge)) end

return cmsgpack
