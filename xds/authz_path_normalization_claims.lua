
-- Follows form.lua if rules have paths with claims. The proxy's configuration puts a line before
-- this script that sets "users": the metadata with verified tokens, the number of segments to
-- compare, and for each claim its name in the filter state and its path in that metadata.

-- Returns a claim as a segment of a canonical path, or nil if it must not match any.
local function claimSegment(value, path)
  for _, name in ipairs(path) do
    if type(value) ~= "table" then return nil end
    value = value[name]
  end
  if type(value) ~= "string" or not value:find("[^.]") or value:find("[/\\%%;]") then return nil end
  return (value:gsub("[^%w%-._~!$&'()*+,=:@]", encode))
end

-- Notes which segments of a path equal a claim.
local function compare(state, name, path, claim, wanted)
  local n = 0
  for segment in path:gmatch("/([^/]*)") do
    n = n + 1
    if n > users.segments then return end
    if segment == wanted then state:set(name .. ".s" .. n .. "=" .. claim, text, "=") end
  end
end

local readForm = read

function read(handle)
  readForm(handle)
  local tokens = handle:streamInfo():dynamicMetadata():get(users.tokens)
  if not tokens then return end
  local state = handle:streamInfo():filterState()
  local path = canonical(handle:headers():get(":path"):match("^[^?]*"))
  local open = path:gsub("%%2F", "/"):gsub("%%5C", "/")
  for claim, at in pairs(users.claims) do
    local wanted = claimSegment(tokens, at)
    if wanted then
      compare(state, "zt.path", path, claim, wanted)
      if open ~= path then compare(state, "zt.open", open, claim, wanted) end
    end
  end
end
