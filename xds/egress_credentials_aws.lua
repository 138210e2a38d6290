-- Prepares a request for the proxy's AWS signature. It removes a signature from the query, spells
-- the path as servers do when they verify a signature, and decodes an aws-chunked body, whose
-- framing a server would otherwise store as part of the object.

local marker = "x-ztmesh-aws-chunked"

local presigned = {
  ["X-Amz-Algorithm"] = true, ["X-Amz-Credential"] = true, ["X-Amz-Date"] = true, ["X-Amz-Expires"] = true,
  ["X-Amz-Security-Token"] = true, ["X-Amz-Signature"] = true, ["X-Amz-SignedHeaders"] = true,
  AWSAccessKeyId = true, Expires = true, Signature = true, ["x-amz-security-token"] = true,
}

local function respell(hex)
  local c = string.char(tonumber(hex, 16))
  return c:find("[%w%-._~]") and c or "%" .. hex:upper()
end

local function signable(target)
  local path, query = target:match("^([^?]*)(.*)$")
  if query:find("[?&]X%-Amz%-Signature=") or query:find("[?&]Signature=") and query:find("[?&]AWSAccessKeyId=") then
    local kept = {}
    for parameter in query:sub(2):gmatch("[^&]+") do
      if not presigned[parameter:match("^[^=]*")] then kept[#kept + 1] = parameter end
    end
    query = #kept > 0 and "?" .. table.concat(kept, "&") or ""
  end
  return path:gsub("%%(%x%x)", respell) .. query
end

-- Returns the data and the trailers of an aws-chunked body, or nil if the body is malformed.
local function decode(body)
  local chunks, at = {}, 1
  while true do
    local digits, first = body:match("^(%x+);[^\r\n]*\r\n()", at)
    if not digits then digits, first = body:match("^(%x+)\r\n()", at) end
    if not digits or #digits > 8 then return nil end
    local size = tonumber(digits, 16)
    if size == 0 then return table.concat(chunks), body:sub(first, first + 1024) end
    at = first + size + 2
    if at - 1 > #body or body:sub(at - 2, at - 1) ~= "\r\n" then return nil end
    chunks[#chunks + 1] = body:sub(first, at - 3)
  end
end

local function unchunk(handle)
  local body = handle:body(true)
  local data, trailers = decode(body:length() > 0 and body:getBytes(0, body:length()) or "")
  if not data then
    handle:respond({[":status"] = "400", ["content-type"] = "text/plain"}, "the aws-chunked body is malformed\n")
  end
  body:setBytes(data)
  local headers, encodings = handle:headers(), {}
  for encoding in (headers:get("content-encoding") or ""):gmatch("[^, ]+") do
    if encoding ~= "aws-chunked" then encodings[#encodings + 1] = encoding end
  end
  for _, name in ipairs({"content-encoding", "x-amz-decoded-content-length", "x-amz-trailer", "expect"}) do
    headers:remove(name)
  end
  if #encodings > 0 then headers:add("content-encoding", table.concat(encodings, ",")) end
  for name, value in trailers:gmatch("(x%-amz%-checksum%-%w+): ?([%w+/=]+)") do headers:replace(name, value) end
  headers:replace("content-length", tostring(#data))
  headers:replace(marker, "true")
end

function envoy_on_request(handle)
  local headers = handle:headers()
  headers:replace(":path", signable(headers:get(":path")))
  local payload = headers:get("x-amz-content-sha256") or ""
  if headers:get(marker) or payload:find("^STREAMING%-.*PAYLOAD") then unchunk(handle) end
end
