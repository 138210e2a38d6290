-- Prepares a request that arrives at a gateway: hides the login cookies, and leaves at most one login token in the
-- header x-ztmesh-user. The proxy's configuration puts a line before this script that sets "audience", which is the
-- gateway's part of the aud claim, and "ended_list", which is nil while the ended logins are unknown.
--
-- The script reads the claims before the next filter verifies the signature. That order is safe, because the claims
-- can only disqualify a token here, and it lets one call into Lua do all the work.

local user_header = "x-ztmesh-user"
local max_token, max_cache, max_candidates = 8192, 8 * 1024 * 1024, 4

local ended = {}
for key, sequence in (ended_list or ""):gmatch("([^ =]+)=(%d+)") do ended[key] = tonumber(sequence) end

local digits = {}
do
  local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
  for i = 1, #alphabet do digits[alphabet:byte(i)] = i - 1 end
end

local function decode(text)
  local out = {}
  for i = 1, #text, 4 do
    local a, b, c, d = text:byte(i, i + 3)
    local n = ((digits[a] * 64 + (digits[b] or 0)) * 64 + (digits[c] or 0)) * 64 + (digits[d] or 0)
    out[#out + 1] = string.char(math.floor(n / 65536), math.floor(n / 256) % 256, n % 256)
  end
  return table.concat(out)
end

-- Removes the nested objects from a JSON object, because the provider chooses their names. It first replaces the
-- escape sequences and the braces in strings, which no claim of interest contains.
local function top_level(json)
  json = json:gsub("\\.", "?"):gsub('"[^"]*"', function(s) return (s:gsub("[{}]", "?")) end)
  return (json:sub((json:find("{", 1, true) or 0) + 1):gsub("%b{}", "0"))
end

-- Returns some claims of a token, or false if the token is malformed or has ended.
local function read(token)
  local payload = token:match("^[%w_-]+%.([%w_-]+)%.[%w_-]+$")
  if not payload then return false end
  local json = top_level(decode(payload))
  local function text(name) return json:match('"' .. name .. '"%s*:%s*"([^"]*)"') end
  local function number(name) return tonumber(json:match('"' .. name .. '"%s*:%s*([%d.eE+]+)') or "") end
  local aud, exp, sequence = text("aud"), number("exp"), number("zt_seq")
  local session, user = text("zt_sid"), text("zt_uid")
  if not (aud and exp and sequence and user) then return false end
  if sequence <= math.max(ended["*"] or -1, ended[user] or -1, ended[session or user] or -1) then return false end
  return {
    aud = aud, exp = exp, met = text("zt_met") or "", host_key = aud:sub(#audience),
    namespace = text("zt_ns"), wildcard = json:find('"zt_wild"%s*:%s*true'),
  }
end

-- The results of read never change, because a new list of ended logins is a new script.
local cache, cached = {}, 0

-- Reports whether the namespace of the request's route may receive a token. See logintoken.ScopeWildcard, and accepts in package logins.
local function in_scope(handle, claims)
  local metadata = handle:virtualHost():metadata()
  local scope = metadata:get("scope")
  if scope == "by host" then scope = metadata:get("scope" .. claims.host_key) end
  claims.scope = scope
  if not (scope or claims.wildcard) then return true end
  local route = handle:streamInfo():routeName() -- namespace/name if the route forwards requests
  if route == "not-found" then return true end
  if not claims.namespace then return scope == "covered" end
  return claims.namespace == route:match("^(.-)/")
end

-- Returns the claims of a token if it may be valid for a host.
local function usable(handle, token, authority)
  if not ended_list or #token > max_token then return false end
  local claims = cache[token]
  if claims == nil then
    if cached > max_cache then cache, cached = {}, 0 end
    claims = read(token)
    cache[token], cached = claims, cached + #token + 200
  end
  if not claims or claims.exp <= os.time() then return false end
  if claims.authority ~= authority then
    if claims.aud ~= audience .. authority:lower():gsub(":%d*$", ""):gsub("%.$", "") then return false end
    claims.authority = authority
  end
  return in_scope(handle, claims) and claims
end

-- Reports whether a login could return to the request's page with its whole address. The destination is "empty" both for a page
-- that a service worker has passed on and for a download, but only the former asks for HTML.
local function can_return(headers)
  local dest, path = headers:get("sec-fetch-dest"), headers:get(":path")
  local in_tab = dest == "document" or dest == "empty" and (headers:get("accept") or ""):sub(1, 9) == "text/html"
  return headers:get(":method") == "GET" and in_tab and #path <= 1000 and not path:find("^/[/\\]")
end

-- Returns the needs of a token's host, or those of the most specific wildcard for that host. See listNeeds.
local function needs_of(handle, claims)
  local metadata = handle:virtualHost():metadata()
  local needs = metadata:get(claims.host_key)
  if needs or claims.scope ~= "wildcard" then return needs end
  local suffix = claims.host_key:match("%..*")
  needs = suffix and metadata:get("/*" .. suffix)
  while suffix and not needs do
    needs, suffix = metadata:get("/**" .. suffix), suffix:match("%..*", 2)
  end
  return needs or metadata:get("/*")
end

-- Leaves a note for gateway_login_request_renewal.lua if a token does not meet the needs of its host. An API host matters only
-- for a page load, and only if the browser has not just tried to log in for these needs.
local function note_needs(handle, headers, claims, tried)
  local needs = needs_of(handle, claims)
  if not needs then return end
  if claims.needs ~= needs then
    claims.needs, claims.lacks = needs, nil
    for need in needs:gmatch("[^.]+") do -- the claims come first
      if not claims.met:find(need, 1, true) then claims.lacks = claims.lacks or need:sub(1, 1) end
    end
  end
  if not claims.lacks then return end
  local page = tried ~= needs and headers:get("sec-fetch-mode") == "navigate" and can_return(headers)
  if not page and claims.lacks ~= "c" then return end
  local metadata = handle:streamInfo():dynamicMetadata()
  metadata:set("zt.renewal", "needs", needs)
  metadata:set("zt.renewal", "page", page)
end

-- Adds the second half to each token that is not whole. See logintoken.Join.
local function join_halves(tokens, rest)
  for i, token in ipairs(tokens) do
    if not token:find(".", (token:find(".", 1, true) or 0) + 1, true) then tokens[i] = token .. rest end
  end
end

-- Removes the login cookies from the request, and returns the tokens in them and the values of __Host-zt-tried and __Host-zt-lost.
-- It removes every cookie that contains __Host-zt anywhere, because applications disagree about the characters that separate cookies.
local function take_cookies(headers)
  local all = headers:get("cookie")
  if not all then return end
  if all:find(",", 1, true) then -- Envoy joins repeated headers with commas
    local lines = {}
    for i = 1, headers:getNumValues("cookie") do lines[i] = headers:getAtIndex("cookie", i - 1) end
    all = table.concat(lines, "; ")
  end
  local lower = all:lower()
  if not lower:find("__host-zt", 1, true) then return end
  local tokens, kept, at, found, rest, tried, lost = {}, {}, 1, 0, nil, nil, nil
  while at <= #all do
    local stop = all:find(";", at, true) or #all + 1
    local c = all:byte(at)
    while c == 32 or c == 9 do
      at = at + 1
      c = all:byte(at)
    end
    if found and found < at then found = lower:find("__host-zt", at, true) end
    if not found or found > stop then
      if at < stop then kept[#kept + 1] = all:sub(at, stop - 1) end
    elseif all:sub(at, at + 9) == "__Host-zt=" and #tokens < max_candidates then
      tokens[#tokens + 1] = all:sub(at + 10, stop - 1)
    elseif all:sub(at, at + 11) == "__Host-zt-2=" then
      rest = all:sub(at + 12, stop - 1)
    elseif all:sub(at, at + 15) == "__Host-zt-tried=" then
      tried = all:sub(at + 16, stop - 1)
    elseif all:sub(at, at + 14) == "__Host-zt-lost=" then
      lost = all:match("^x+", at + 15)
    end
    at = stop + 1
  end
  if rest then join_halves(tokens, rest) end
  if kept[1] then headers:replace("cookie", table.concat(kept, "; ")) else headers:remove("cookie") end
  return tokens, tried, lost
end

-- Reports whether a page of an origin that the route does not trust has sent the request. WebSockets may lack
-- Sec-Fetch-Site, and a page's own forms may have the origin "null". A client without either header is no browser.
local function foreign(handle, headers, authority)
  local site, origin = headers:get("sec-fetch-site"), headers:get("origin")
  if site == "same-origin" or site == "none" then return false end
  if not origin then return site ~= nil end
  if not site and origin:gsub(":443$", "") == "https://" .. authority:lower():gsub(":443$", "") then return false end
  local origins = handle:virtualHost():metadata():get("origins") -- true for those that may send credentials
  return not (origins and origins[origin])
end

-- Tells the load balancer which instance a tunnel selects. See gateway_tunnel_instances.go.
local function select_instance(handle, headers)
  local id = headers:get("ztmesh-instance")
  if id and id:find("^%x+$") then handle:streamInfo():dynamicMetadata():set("envoy.lb", "instance", id) end
end

-- The router retries these methods even if the request may have reached the application. See retry.go.
local idempotent = {GET = true, HEAD = true, OPTIONS = true, PUT = true, DELETE = true}

-- Each call into Envoy costs more than the rest of the script, so the common case makes as few calls as it can.
-- Returns the status with which to reject the request, if any.
local function prepare(handle)
  local headers = handle:headers()
  local method, authority = headers:get(":method"), headers:get(":authority")
  -- The routes ignore whatever follows the colon, but in a link, "shop.example:x@other.example" leads to the latter host.
  if authority:find("^[^:%[]*:%d*%D") then return "400" end
  if idempotent[method] then headers:add("x-envoy-retry-on", "reset") end
  if method == "CONNECT" then select_instance(handle, headers) end
  -- A browser's WebSocket over HTTP/2 has no key (RFC 8441), and Envoy adds none when it converts the request to
  -- HTTP/1.1, where servers require one. The value does not matter, because such a client does not check the response.
  local upgrade = headers:get("upgrade")
  if upgrade and not headers:get("sec-websocket-key") then headers:add("sec-websocket-key", "enRtZXNoIHdlYnNvY2tldA==") end
  local tokens, tried, lost = take_cookies(headers)
  for i = 1, tokens and #tokens or 0 do
    local claims = usable(handle, tokens[i], authority)
    if claims then
      headers:replace(user_header, tokens[i])
      note_needs(handle, headers, claims, tried)
      if lost then handle:streamInfo():dynamicMetadata():set("zt.renewal", "lost", lost) end
      local safe = (method == "GET" or method == "HEAD" or method == "OPTIONS") and not upgrade
      if not safe and foreign(handle, headers, authority) then headers:add("x-ztmesh-cross-site", "true") end
      return
    end
  end
  local token = headers:get(user_header)
  if not token then return end
  local claims = usable(handle, token, authority)
  if claims then note_needs(handle, headers, claims, nil) else headers:remove(user_header) end
end

-- Envoy would forward the request unchanged after an error.
function envoy_on_request(handle)
  local ok, status = pcall(prepare, handle)
  if not ok then status = "500" end
  if status then handle:respond({[":status"] = status}, "") end
end
