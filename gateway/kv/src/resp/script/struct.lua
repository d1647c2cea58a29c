-- The `struct` library, with the sizes and the byte order of a 64-bit little-endian machine.

local native = ...
local sub, floor = string.sub, math.floor

local SIZES = { b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }

-- Calls `visit` with each field's letter, size and padding, and a function that converts little-endian bytes from or to the field's
-- order. `visit` returns the number of bytes that the field takes. Returns the offset after the last field.
local function each_field(format, offset, visit)
  local order, alignment = tostring, 1
  for letter, digits in string.gmatch(format, "(%S)(%d*)") do
    local size = tonumber(digits)
    if size and not string.find("iIc!", letter, 1, true) or not (SIZES[letter] or string.find("<>=!", letter, 1, true)) then
      error("invalid format option '" .. letter .. digits .. "'", 0)
    elseif letter == "!" then
      alignment = size or 8
      assert(math.frexp(alignment) == 0.5, "alignment is not a power of 2")
    elseif not SIZES[letter] then
      order = letter == ">" and string.reverse or tostring
    else
      size = size or SIZES[letter]
      assert(letter == "c" or size <= 32, "integral size is larger than the limit of 32")
      local padding = (letter == "c" or size == 0) and 0 or -offset % math.min(size, alignment)
      offset = offset + padding + visit(letter, size, padding, order)
    end
  end
  return offset
end

local function pack_integer(number, size)
  local bytes = {}
  number = number < 0 and math.ceil(number) or floor(number)
  for index = 1, size do bytes[index], number = number % 256, floor(number / 256) end
  return string.char(unpack(bytes))
end

local function unpack_integer(bytes, is_signed)
  local number, borrow = 0, is_signed and #bytes > 0 and string.byte(bytes, -1) > 127 and 1 or 0
  for index = #bytes, 1, -1 do number = number * 256 + (string.byte(bytes, index) - 255 * borrow) end
  return number - borrow
end

local struct = {}

function struct.pack(format, ...)
  local values, used, pieces = { ... }, 0, {}
  each_field(format, 0, function(letter, size, padding, order)
    local bytes = "\0"
    if letter ~= "x" then
      used = used + 1
      local value = assert(values[used], "a value is missing")
      if letter == "c" or letter == "s" then
        assert(string.len(value) >= size, "string too short")
        bytes = sub(value, 1, size > 0 and size or -1) .. (letter == "s" and "\0" or "")
      else
        bytes = order(((letter == "f" or letter == "d") and native.pack_float or pack_integer)(value + 0, size))
      end
    end
    pieces[#pieces + 1] = string.rep("\0", padding) .. bytes
    return #bytes
  end)
  return table.concat(pieces)
end

function struct.unpack(format, text, first)
  local values, offset = {}, (first or 1) - 1
  assert(offset >= 0, "offset must be 1 or greater")
  each_field(format, offset, function(letter, size, padding, order)
    offset = offset + padding
    if letter == "c" and size == 0 then
      size = assert(tonumber(table.remove(values) or ""), "format 'c0' needs a previous size")
    elseif letter == "s" then
      size = assert(string.find(text, "\0", offset + 1, true), "unfinished string in data") - offset
    end
    assert(size >= 0 and offset + size <= string.len(text), "data string too short")
    local bytes = sub(text, offset + 1, offset + size)
    if letter == "c" or letter == "s" then
      values[#values + 1] = sub(bytes, 1, letter == "s" and -2 or -1)
    elseif letter == "f" or letter == "d" then
      values[#values + 1] = native.unpack_float(order(bytes))
    elseif letter ~= "x" then
      values[#values + 1] = unpack_integer(order(bytes), letter == string.lower(letter))
    end
    offset = offset + size
    return size
  end)
  values[#values + 1] = offset + 1
  return unpack(values)
end

function struct.size(format)
  return each_field(format, 0, function(letter, size)
    assert(size > 0, "option '" .. letter .. "' has no fixed size")
    return size
  end)
end

return struct
