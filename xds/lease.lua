-- Copies the request's headers to the metadata, because ext_proc cannot send them along with a response. The values are
-- percent-encoded, because metadata must be UTF-8. The agent denies the stream if the script fails.
--
-- Envoy can delay only a call of up to 64 KiB, which also holds the token's claims. The script therefore omits the
-- headers that exceed a budget, except for those that identify the request and its user.

local essential = {authorization = true, upgrade = true, ["x-ztmesh-user"] = true}

local function escape(c) return ("%%%02X"):format(c:byte()) end

function envoy_on_response(handle)
  local kept, budget = {}, 40000
  for name, value in pairs(handle:requestHeaders()) do
    local line = name .. " " .. value:gsub("[%%%c\128-\255]", escape)
    if #line < budget or essential[name] or name:sub(1, 1) == ":" then
      kept[#kept + 1], budget = line, budget - #line
    end
  end
  handle:streamInfo():dynamicMetadata():set("zt.lease", "headers", table.concat(kept, "\n"))
end
