-- `cjson.encode` and `cjson.decode`, with the default settings and error messages of Redis' Lua CJSON.
-- They are written in Lua so that all their memory counts against the script's limit. Errors are plain messages.
local null, contents_of, bytes_max = ...
local byte, char, find, format, gsub = string.byte, string.char, string.find, string.format, string.gsub
local lower, match, sub, concat, floor = string.lower, string.match, string.sub, table.concat, math.floor

local DEPTH_MAX = 1000
local SPARSE_LENGTH = 10 -- An array is too sparse if it is longer than this and more than half empty.
local UNESCAPED = { b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["\\"] = "\\", ["/"] = "/" }
local ESCAPED = setmetatable({}, { __index = function(_, raw) return format("\\u%04x", byte(raw)) end })
for letter, raw in pairs(UNESCAPED) do ESCAPED[raw] = "\\" .. letter end

local function fail(...)
    error(format(...), 0)
end

-- Encoding.

local function number_text(number)
    if number - number ~= 0 then fail("Cannot serialise number: must not be NaN or Inf") end
    return format("%.14g", number)
end

-- Returns 0 for a table that must be encoded as an object.
local function array_length(fields)
    local length, count = 0, 0
    for key in next, fields do
        if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
        if key > length then length = key end
        count = count + 1
    end
    if length > SPARSE_LENGTH and length > 2 * count then fail("Cannot serialise table: excessively sparse array") end
    return length
end

local function encode(root)
    local parts, count, size, escaped = {}, 0, 0, {}

    local function escape(text)
        escaped[text] = escaped[text] or gsub(text, '[%z\1-\31"\\/\127]', ESCAPED)
        return escaped[text]
    end

    -- Parts can be references to one string, so Lua would notice their size only when they are joined.
    local function add(text)
        count, size = count + 1, size + #text
        if size > bytes_max then fail("not enough memory") end
        parts[count] = text
    end

    local function add_value(value, depth)
        local kind = type(value)
        if kind == "string" then
            add('"') add(escape(value)) add('"')
        elseif kind == "number" then
            add(number_text(value))
        elseif kind == "boolean" then
            add(tostring(value))
        elseif value == nil or value == null then
            add("null")
        elseif kind ~= "table" then
            fail("Cannot serialise %s: type not supported", kind)
        elseif depth > DEPTH_MAX then
            fail("Cannot serialise, excessive nesting (%d)", depth)
        else
            value = contents_of[value] or value
            local length = array_length(value)
            if length > 0 then
                for index = 1, length do
                    add(index == 1 and "[" or ",")
                    add_value(rawget(value, index), depth + 1)
                end
                return add("]")
            end
            local opening = '{"'
            for key, item in next, value do
                if type(key) ~= "string" and type(key) ~= "number" then
                    fail("Cannot serialise %s: table key must be a number or string", type(key))
                end
                add(opening) add(type(key) == "string" and escape(key) or number_text(key)) add('":')
                add_value(item, depth + 1)
                opening = ',"'
            end
            add(opening == '{"' and "{}" or "}")
        end
    end

    add_value(root, 1)
    return concat(parts)
end

-- Decoding. A reader takes the text and an index, and returns a token, its value and the index after it.
-- For malformed text it returns a description of the problem, nil and the index of the problem.

local PUNCTUATION = {
    [byte("{")] = "T_OBJ_BEGIN", [byte("}")] = "T_OBJ_END", [byte("[")] = "T_ARR_BEGIN", [byte("]")] = "T_ARR_END",
    [byte(",")] = "T_COMMA", [byte(":")] = "T_COLON", [0] = "T_END",
}
local QUOTE, BACKSLASH = byte('"\\', 1, 2)

local function utf8(code)
    local tail, first_max = "", 0x7f
    while code > first_max do
        tail, code = char(0x80 + code % 64) .. tail, floor(code / 64)
        first_max = 2 ^ (6 - #tail) - 1
    end
    return char(tail == "" and code or 254 - 2 * first_max + code) .. tail
end

local function code_unit(text, at)
    return tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
end

-- Returns the character and the index after its escape, or nothing.
local function read_unicode_escape(text, at)
    local high = code_unit(text, at)
    if not high then return end
    if high < 0xd800 or high > 0xdfff then return utf8(high), at + 6 end
    local low = code_unit(text, at + 6)
    if high < 0xdc00 and low and low >= 0xdc00 and low <= 0xdfff then
        return utf8(0x10000 + (high - 0xd800) * 0x400 + low - 0xdc00), at + 12
    end
end

local function read_string(text, at)
    local parts
    while true do
        local stop = find(text, '["\\%z]', at) or #text + 1
        local plain, found = sub(text, at, stop - 1), byte(text, stop)
        if found == QUOTE then return "T_STRING", parts and concat(parts) .. plain or plain, stop + 1 end
        if found ~= BACKSLASH then return "unexpected end of string", nil, stop end
        local letter = sub(text, stop + 1, stop + 1)
        local raw, after = UNESCAPED[letter], stop + 2
        if letter == "u" then raw, after = read_unicode_escape(text, stop) end
        if not raw then return letter == "u" and "invalid unicode escape code" or "invalid escape code", nil, stop end
        parts = parts or {}
        parts[#parts + 1], at = plain .. raw, after
    end
end

-- Like Lua CJSON, this accepts the longest prefix that C's strtod does, including hexadecimal, inf and nan.
local function read_number(text, at)
    local word = match(text, "^[%w.+-]+", at)
    if not tonumber(word) then
        local lowered = lower(word)
        word = match(lowered, "^[+-]?infinity") or match(lowered, "^[+-]?inf") or match(lowered, "^[+-]?nan")
            or match(lowered, "^[+-]?0x%x+%.?%x*p[+-]?%d+") or match(lowered, "^[+-]?0x%x+%.?%x*")
            or match(lowered, "^[+-]?%d*%.?%d*e[+-]?%d+") or match(lowered, "^[+-]?%d*%.?%d*")
    end
    local number = tonumber(word)
    if number then return "T_NUMBER", number, at + #word end
    return "invalid number", nil, at
end

local function read_word(text, at)
    if find(text, "^[%d+-]", at) then return read_number(text, at) end
    if find(text, "^true", at) then return "T_BOOLEAN", true, at + 4 end
    if find(text, "^false", at) then return "T_BOOLEAN", false, at + 5 end
    if find(text, "^null", at) then return "T_NULL", null, at + 4 end
    if find(text, "^[Ii][Nn][Ff]", at) or find(text, "^[Nn][Aa][Nn]", at) then return read_number(text, at) end
    return "invalid token", nil, at
end

local function decode(text)
    if #text >= 2 and find(sub(text, 1, 2), "%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    local token, value, start
    local at = 1

    local function advance()
        local first = byte(text, at) or 0
        if first <= 32 then
            at = match(text, "^[ \t\r\n]*()", at)
            first = byte(text, at) or 0
        end
        start, token = at, PUNCTUATION[first]
        if token then
            value, at = nil, at + 1
            return
        elseif first == QUOTE then
            token, value, at = read_string(text, at + 1)
        else
            token, value, at = read_word(text, at)
        end
        if value == nil then start = at end
    end

    local function expect(is_found, wanted)
        if not is_found then fail("Expected %s but found %s at character %d", wanted, token, start) end
    end

    -- Starts at the value's first token, and stops at the token after the value.
    local function read_value(depth)
        local result, is_array = value, token == "T_ARR_BEGIN"
        if is_array or token == "T_OBJ_BEGIN" then
            if depth > DEPTH_MAX then
                fail("Found too many nested data structures (%d) at character %d", depth, start)
            end
            local closing, count = is_array and "T_ARR_END" or "T_OBJ_END", 0
            result = {}
            advance()
            while token ~= closing do
                if count > 0 then
                    expect(token == "T_COMMA", is_array and "comma or array end" or "comma or object end")
                    advance()
                end
                count = count + 1
                local key = count
                if not is_array then
                    expect(token == "T_STRING", "object key string")
                    key = value
                    advance()
                    expect(token == "T_COLON", "colon")
                    advance()
                end
                result[key] = read_value(depth + 1)
            end
        end
        expect(result ~= nil, "value")
        advance()
        return result
    end

    advance()
    local result = read_value(1)
    expect(token == "T_END", "the end")
    return result
end

return { encode = encode, decode = decode }
