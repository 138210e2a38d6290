-- Translates the URLs of a client that uses plain HTTP. This file follows gateway_targets.lua, which assumes HTTPS.

local prepare_https, respond_https = prepare, envoy_on_response

prepare = function(handle)
  local headers = handle:headers()
  if headers:get("x-forwarded-proto") == "http" then
    handle:streamInfo():dynamicMetadata():set(namespace, "plain", true)
    local _, public_host, public_port = parse("//" .. headers:get(":authority"))
    for _, name in ipairs({"origin", "referer", "destination"}) do
      local scheme, host, port, rest = parse(headers:get(name) or "")
      if scheme == "http" and host == public_host and (tonumber(port) or 80) == (tonumber(public_port) or 80) then
        headers:replace(name, own_origin .. rest)
      end
    end
  end
  prepare_https(handle)
end

function envoy_on_response(handle)
  if not (handle:streamInfo():dynamicMetadata():get(namespace) or {}).plain then return respond_https(handle) end
  local sent = {}
  for _, name in ipairs({"location", "content-location"}) do sent[name] = handle:headers():get(name) end
  respond_https(handle)
  for name, url in pairs(sent) do
    local translated = handle:headers():get(name)
    if translated ~= url then handle:headers():replace(name, "http" .. translated:sub(6)) end
  end
end
