-- Stores a normalized copy of everything that rules compare. The request itself does not
-- change. The proxy's configuration puts a line before this script that sets "needs": the
-- number of path segments, which tails, and whether there are expressions.

local text = "envoy.string"

local function encode(c) return string.format("%%%02X", c:byte()) end

-- Decodes a character if a path may contain it without encoding.
local function decode(hex)
  local c = string.char(tonumber(hex, 16))
  return c:find("[%w%-._~!$&'()*+,;=:@]") and c or "%" .. hex:upper()
end

-- Reports whether an application could read this as another path. That is the case for dot
-- segments, also with parameters; control characters; characters that are encoded twice; and
-- ASCII characters in an overlong UTF-8 encoding.
local function ambiguous(path)
  path = path .. "/"
  return path:find("/%.%.?[/;]") or path:find("%%[01]") or path:find("%%7F") or path:find("%%25%x%x")
    or path:find("%%C[01]%%[89AB]") or path:find("%%E0%%[89]") or path:find("%%F0%%8")
end

-- Returns the path with a single spelling for every character, or "" if it must be denied.
local function canonical(path)
  if not path:find("[^%w%-._~!$&'()*+,=:@/]") then return ambiguous(path) and "" or path end
  if #path > 65536 then return "" end -- decoding it would delay other requests
  if path:gsub("%%%x%x", ""):find("%%") then return "" end
  path = path:gsub("[^%w%-._~!$&'()*+,;=:@/%%]", encode):gsub("%%(%x%x)", decode)
  return ambiguous(path) and "" or path
end

-- Stores the segments of a path and the tails after them, each with a leading "=". It stops
-- at a segment that a server could read as empty.
local function split(state, name, path)
  local at = 1
  for n = 0, needs.segments do
    if needs.tails[n] then state:set(name .. ".t" .. n, text, "=" .. path:sub(at)) end
    local segment = path:match("^/([^/;][^/]*)", at)
    if not segment or n == needs.segments then return end
    state:set(name .. ".s" .. n + 1, text, "=" .. segment)
    at = at + 1 + #segment
  end
end

-- Stores the attributes for expressions. It leaves out values that an application could read
-- differently, and an expression that reads a missing value does not match.
local function attributes(metadata, method, host, path)
  metadata:set("zt.path", "host", (host:lower():gsub(":%d*$", ""):gsub("%.$", "")))
  if not method:find("%l") then metadata:set("zt.path", "method", method) end
  if path ~= "" and not (path:find("//") or path:find(";") or path:find("%%2F") or path:find("%%5C")) then
    metadata:set("zt.path", "path", path)
  end
end

local function read(handle)
  local headers = handle:headers()
  local sent = headers:get(":path"):match("^[^?]*")
  local path = canonical(sent)
  if needs.attributes then
    attributes(handle:streamInfo():dynamicMetadata(), headers:get(":method"), headers:get(":authority"), path)
  end
  local state = handle:streamInfo():filterState()
  if path == sent and needs.segments == 0 and not path:find("%%") then
    state:set("zt.path", text, path)
    return
  end
  local open = path:gsub("%%2F", "/"):gsub("%%5C", "/")
  if open ~= path then
    if ambiguous(open) then path = "" end
    state:set("zt.open", text, open)
    split(state, "zt.open", open)
  end
  state:set("zt.path", text, path)
  split(state, "zt.path", path)
end

function envoy_on_request(handle)
  if not pcall(read, handle) then handle:respond({[":status"] = "403"}, "") end
end
