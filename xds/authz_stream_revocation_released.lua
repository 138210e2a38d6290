-- Copies the request's headers to the metadata, because ext_proc cannot send them along with a response. The values are
-- percent-encoded, because metadata must be UTF-8. The agent denies the stream if the script fails.

local function encode(c) return string.format("%%%02X", c:byte()) end

function envoy_on_response(handle)
  local lines = {}
  for name, value in pairs(handle:requestHeaders()) do
    lines[#lines + 1] = name .. " " .. value:gsub("[%%%c\128-\255]", encode)
  end
  handle:streamInfo():dynamicMetadata():set("zt.lease", "headers", table.concat(lines, "\n"))
end
