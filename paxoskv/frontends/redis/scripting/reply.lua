-- Finds the RESP3 type of a table that a script has returned. All access is raw, so no script code runs any more.
local contents_of = ...
local find, format, gsub, sub = string.find, string.format, string.gsub, string.sub

local function field(fields, name, kind)
    local value = rawget(fields, name)
    return type(value) == kind and (contents_of[value] or value)
end

local function trim_line_breaks(text)
    local last = #text
    while last > 0 and find(text, "^[\r\n]", last) do last = last - 1 end
    return last == #text and text or sub(text, 1, last)
end

local function flatten(fields, with_values)
    local items, count = {}, 0
    for key, value in next, fields do
        items[count + 1], count = key, count + 1
        if with_values then items[count + 1], count = value, count + 1 end
    end
    return items, count
end

local function array(fields)
    local count = 0
    while fields[count + 1] ~= nil do count = count + 1 end
    return "*", fields, count
end

local function classify(fields)
    local is_tagged = fields.err or fields.ok or fields.double or fields.big_number or fields.verbatim_string
        or fields.map or fields.set
    if not is_tagged then return array(fields) end
    local content = field(fields, "err", "string")
    if content then return "-", trim_line_breaks(content), nil end
    content = field(fields, "ok", "string")
    if content then return "+", content, nil end
    content = field(fields, "double", "number")
    if content then return ",", format("%.17g", content), nil end
    content = field(fields, "big_number", "string")
    if content then return "(", gsub(content, "[\r\n]", " "), nil end
    content = field(fields, "verbatim_string", "table")
    if content and field(content, "format", "string") and field(content, "string", "string") then
        return "=", content.string, sub(content.format, 1, 3)
    end
    content = field(fields, "map", "table")
    if content then return "%", flatten(content, true) end
    content = field(fields, "set", "table")
    if content then return "~", flatten(content, false) end
    return array(fields)
end

-- Returns the table's address, its type as a RESP prefix, its text or array, and its format or length.
local function unwrap(fields)
    fields = contents_of[fields] or fields
    debug.setmetatable(fields, nil)
    return tostring(fields), classify(fields)
end

return unwrap
