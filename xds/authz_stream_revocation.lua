-- Copies the request's headers to the metadata, because ext_proc cannot send them along with a response. The values are
-- percent-encoded, because metadata must be UTF-8. The agent denies the stream if the script fails.
--
-- Envoy can delay only a call of up to 64 KiB, which also holds the token's claims. The script therefore omits the
-- headers that exceed a budget, except for those that identify the request and its user.

local essential = {authorization = true, upgrade = true, ["x-ztmesh-user"] = true}

-- A continuous port saves these headers in the filter state, because verification removes them from the request.
local saved = {authorization = "zt.lease.authorization", ["x-ztmesh-user"] = "zt.lease.login"}

-- A gateway's route for a rewritten request depends on the client's path, so that header comes first. The script omits its
-- query, which equals that of ":path".
local original_path, max_paths = "x-envoy-original-path", 48000

local function escape(c) return ("%%%02X"):format(c:byte()) end

local function encode(value) return (value:gsub("[%%%c\128-\255]", escape)) end

function envoy_on_response(handle)
  local metadata, state = handle:streamInfo():dynamicMetadata(), handle:streamInfo():filterState()
  local kept, copied, budget = {}, {}, 40000
  for name, key in pairs(saved) do
    local value = state:get(key)
    if value then
      metadata:set("zt.lease", key, encode(value))
      copied[name], budget = true, budget - #value
    end
  end
  local headers = handle:requestHeaders()
  local sent = headers:get(original_path)
  if sent then
    local line = original_path .. " " .. encode(sent:match("^[^?]*"))
    if #line + #encode(headers:get(":path")) < max_paths then
      kept[1], budget = line, budget - #line
    end
    copied[original_path] = true
  end
  for name, value in pairs(headers) do
    local line = name .. " " .. encode(value)
    if not copied[name] and (#line < budget or essential[name] or name:sub(1, 1) == ":") then
      kept[#kept + 1], budget = line, budget - #line
    end
  end
  metadata:set("zt.lease", "headers", table.concat(kept, "\n"))
end
