-- Marks a request if its bearer token has passed the verifier without a cache in the current period. See authz_jwt_cache.go,
-- which puts a line before this script that sets "period_seconds", "mark", "state", "namespace" and "issuers". The last one
-- has the metadata key of each provider's claims, by issuer.

local max_token, max_bytes = 4096 + 16, 8 * 1024 * 1024 -- Envoy does not cache larger tokens

local period, verified, bytes = 0, {}, 0

function envoy_on_request(handle)
  local headers, current = handle:headers(), math.floor(os.time() / period_seconds)
  if current ~= period then period, verified, bytes = current, {}, 0 end
  local token = headers:get("authorization")
  if verified[token] then
    headers:replace(mark, "true")
    return
  end
  headers:remove(mark)
  -- Envoy joins repeated headers with commas, and the claims would then prove only one of the tokens.
  if not token or #token > max_token or bytes > max_bytes or token:find(",", 1, true) then return end
  handle:streamInfo():filterState():set(state, "envoy.string", period .. " " .. token) -- verification may remove the header
end

-- Envoy 1.39 gives each filter its own Lua state, so a second filter could not record the result.
function envoy_on_response(handle)
  local info = handle:streamInfo()
  local began, token = (info:filterState():get(state) or ""):match("^(%d+) (.*)$")
  if tonumber(began or "") ~= period or verified[token] then return end
  for key, claims in pairs(info:dynamicMetadata():get(namespace) or {}) do
    if issuers[claims.iss] == key then verified[token], bytes = true, bytes + #token + 100 end
  end
end
