-- The generator behind Redis' `math.random`: POSIX lrand48, so that a seed gives the same sequence as in Redis.
-- Its 48-bit state is kept in two halves, whose products a double holds exactly.
local HALF, INT_MAX = 2 ^ 24, 2 ^ 31 - 1
local FACTOR_HIGH, FACTOR_LOW, INCREMENT = 0x5de, 0xece66d, 0xb
local high, low

local function seed(number)
    number = number % 2 ^ 32
    high, low = (number - number % 256) / 256, number % 256 * 65536 + 0x330e
end

-- Returns a number in [0, 1).
local function draw()
    local product = low * FACTOR_LOW + INCREMENT
    local rest = product % HALF
    high, low = (high * FACTOR_LOW + low * FACTOR_HIGH + (product - rest) / HALF) % HALF, rest
    return (high * 128 + (low - low % 131072) / 131072) % INT_MAX / INT_MAX
end

seed(...)
return { seed = seed, draw = draw }
