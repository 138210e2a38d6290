-- Looks for the JWT of a blocked user anywhere in the Authorization header, without verifying it. Package jwtscan finds
-- the same JWTs for the servers. The work is linear in the length of the header.
--
-- The proxy's configuration puts a line before this script that sets "state" and "namespace", where the script stores
-- its result, and "issuers". Each issuer has its key in the metadata, the claim that holds the subject, and the name
-- of the Block for each blocked subject.

local char, floor = string.char, math.floor

local sextets = {}
do
  local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
  for i = 1, #alphabet do sextets[alphabet:byte(i)] = i - 1 end
end

-- Decodes base64url. An incomplete last group is filled with zero bytes.
local function decode(text)
  local out = {}
  for i = 1, #text, 4 do
    local a, b, c, d = text:byte(i, i + 3)
    local n = ((sextets[a] * 64 + (sextets[b] or 0)) * 64 + (sextets[c] or 0)) * 64 + (sextets[d] or 0)
    out[#out + 1] = char(floor(n / 65536), floor(n / 256) % 256, n % 256)
  end
  return table.concat(out)
end

local function utf8(n)
  if n < 0x80 then return char(n) end
  local tail, room = "", 64
  repeat
    tail, n, room = char(0x80 + n % 64) .. tail, floor(n / 64), room / 2
  until n < room
  return char(256 - 2 * room + n) .. tail
end

-- Rewrites JSON's short escapes. Every remaining quote then delimits a string, and every backslash starts \uXXXX.
local escapes = {
  ['"'] = "\\u0022", ["\\"] = "\\u005c", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t",
}

local function unescape(text)
  if not text:find("\\", 1, true) then return text end
  text = text:gsub("\\u([dD][89abAB]%x%x)\\u([dD][c-fC-F]%x%x)", function(high, low)
    return utf8(0x10000 + (tonumber(high, 16) - 0xD800) * 0x400 + tonumber(low, 16) - 0xDC00)
  end)
  return (text:gsub("\\u(%x%x%x%x)", function(hex) return utf8(tonumber(hex, 16)) end))
end

local nesting = {[("{"):byte()] = 1, [("["):byte()] = 1, [("}"):byte()] = -1, [("]"):byte()] = -1}

-- Returns the top-level members of a JSON object whose values are strings. A nested member, such as the subject in
-- an "act" claim, does not identify the user.
local function members(json)
  json = json:gsub("\\(.)", escapes)
  local out, depth, at, name = {}, 0, 1, ""
  while true do
    local open = json:find('"', at, true)
    local close = open and json:find('"', open + 1, true)
    if not close then return out end
    local colon = false
    for i = at, open - 1 do
      local c = json:byte(i)
      depth, colon = depth + (nesting[c] or 0), c == 58 or colon and c <= 32
    end
    if depth == 1 then
      local text = unescape(json:sub(open + 1, close - 1))
      if colon then out[name] = text else name = text end
    end
    at = close + 1
  end
end

-- No shorter text can encode an issuer and a subject.
local shortest = 24

function envoy_on_request(handle)
  -- Envoy joins repeated headers with commas. Some JWT libraries ignore white space within a token.
  local header = (handle:headers():get("authorization") or ""):gsub("[%s\128-\255]", "")
  for part in header:gmatch("[%w_%-]+") do
    if #part >= shortest and decode(part:sub(1, 4)):find("^[%s{]") then
      local claims = members(decode(part))
      local issuer = issuers[claims.iss]
      local block = issuer and issuer.blocks[claims[issuer.claim]]
      if block then
        local info = handle:streamInfo()
        info:filterState():set(state, "envoy.string", block)
        info:dynamicMetadata():set(namespace, issuer.key, {[issuer.claim] = claims[issuer.claim]})
        return
      end
    end
  end
end
