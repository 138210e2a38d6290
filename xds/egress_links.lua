-- Turns the https:// URLs of the request's own host into http:// URLs, in the Location and Link
-- headers of a response. The route describes the request in filter state, as in
-- "http api.example:8443 443= 8443=:8443". The scheme and the authority are followed by the ports
-- whose URLs change, each with the text that selects that port in an http:// URL.

local function split(authority)
  local host, port = authority:lower():match("^([^:]-)%.?:(%d*)$")
  return host or authority:lower():gsub("%.$", ""), tonumber(port or "") or 443
end

local function rewrite(url, host, ports)
  local authority, rest = url:match("^[Hh][Tt][Tt][Pp][Ss]://([^/?#]+)(.*)$")
  if not authority then return url end
  local name, port = split(authority)
  local suffix = name == host and port < 65536 and ports:match(" " .. port .. "=(%S*)")
  return suffix and "http://" .. host .. suffix .. rest or url
end

-- Rewrites the targets in a Link header (RFC 8288), but not the text in quoted parameters.
local function rewrite_links(value, host, ports)
  local out, copied, at, quoted = {}, 1, value:find('[<"]'), false
  while at do
    local c = value:sub(at, at)
    if c == "\\" then
      at = at + 1
    elseif c == '"' then
      quoted = not quoted
    else
      local last = value:find(">", at, true)
      if not last then break end
      out[#out + 1] = value:sub(copied, at) .. rewrite(value:sub(at + 1, last - 1), host, ports)
      copied, at = last, last
    end
    at = value:find(quoted and '[\\"]' or '[<"]', at + 1)
  end
  return table.concat(out) .. value:sub(copied)
end

local function change(headers, name, edit, host, ports)
  local values, changed = {}, false
  for key, value in pairs(headers) do
    if key == name then
      values[#values + 1] = edit(value, host, ports)
      changed = changed or values[#values] ~= value
    end
  end
  if not changed then return end
  headers:remove(name)
  for _, value in ipairs(values) do headers:add(name, value) end
end

function envoy_on_response(handle)
  local headers = handle:headers()
  if not headers:get("location") and not headers:get("link") then return end
  local authority, ports = (handle:streamInfo():filterState():get("zt.links") or ""):match("^http (%S+)(.*)$")
  if not authority then return end
  local host = split(authority)
  change(headers, "location", rewrite, host, ports)
  change(headers, "link", rewrite_links, host, ports)
end
