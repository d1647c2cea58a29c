-- The `bit` library: 32-bit operations with signed results.

local native = ...
local sub, floor = string.sub, math.floor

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

return bit
