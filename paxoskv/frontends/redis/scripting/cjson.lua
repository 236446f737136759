-- `cjson.encode`, with the default settings and error messages of Redis' Lua CJSON. Errors are plain messages.
-- It walks the tables in Lua, because Python would copy a shared string each time that it met it.
local null, contents_of, call_host = ...
local concat, format, gsub = table.concat, string.format, string.gsub
local next, rawget, type = next, rawget, type

local DEPTH_MAX = 1000
local SPARSE_LENGTH = 10 -- An array is too sparse if it is longer than this and more than half empty.
local SHORT_BYTES = 100 -- Lua's patterns are slow, so the host escapes longer strings.
local PARTS_MAX = 1000
local ESCAPED = setmetatable(
    { ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
      ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/" },
    { __index = function(_, raw) return format("\\u%04x", string.byte(raw)) end }
)

local function fail(...)
    error(format(...), 0)
end

local function escape(text, known)
    if #text <= SHORT_BYTES then return (gsub(text, '[%z\1-\31"\\/\127]', ESCAPED)) end
    known[text] = known[text] or call_host("escape", { text })
    return known[text]
end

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
    local chunks, parts, count, known = {}, {}, 0, {}

    local function add(prefix, value, depth)
        if count >= PARTS_MAX then chunks[#chunks + 1], count = concat(parts, "", 1, count), 0 end
        local kind, at = type(value), count
        parts[at + 1], count = prefix, at + 2
        if kind == "string" then
            parts[at + 2], parts[at + 3], parts[at + 4], count = '"', escape(value, known), '"', at + 4
        elseif kind == "number" then
            parts[at + 2] = number_text(value)
        elseif kind == "boolean" then
            parts[at + 2] = value and "true" or "false"
        elseif value == nil or value == null then
            parts[at + 2] = "null"
        elseif kind ~= "table" then
            fail("Cannot serialise %s: type not supported", kind)
        elseif depth > DEPTH_MAX then
            fail("Cannot serialise, excessive nesting (%d)", depth)
        else
            value = contents_of[value] or value
            local length = array_length(value)
            parts[at + 2] = length > 0 and "[" or "{"
            for index = 1, length do
                add(index == 1 and "" or ",", rawget(value, index), depth + 1)
            end
            if length == 0 then
                local opening = '"'
                for key, item in next, value do
                    kind = type(key)
                    if kind ~= "string" and kind ~= "number" then
                        fail("Cannot serialise %s: table key must be a number or string", kind)
                    end
                    local name = kind == "string" and escape(key, known) or number_text(key)
                    parts[count + 1], parts[count + 2] = opening, name
                    count, opening = count + 2, ',"'
                    add('":', item, depth + 1)
                end
            end
            parts[count + 1], count = length > 0 and "]" or "}", count + 1
        end
    end

    add("", root, 1)
    chunks[#chunks + 1] = concat(parts, "", 1, count)
    return chunks[2] and concat(chunks) or chunks[1]
end

return encode
