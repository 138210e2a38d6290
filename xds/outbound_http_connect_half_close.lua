-- Serves the network ext_proc filter. The request's body is a sequence of gRPC messages, each with some bytes from the client
-- or the server. The script replaces each message with its response, which the upstream echoes.

local FROM_CLIENT, FROM_SERVER = 10, 18 -- the tags of read_data and write_data, in requests and responses
local CLOSE = "\0\0\0\0\2\32\1" -- a response that closes the connection after its data has been written
local MAX_PREFIX, MAX_HEAD = 17, 65536

local function varint(n)
  if n < 128 then return string.char(n) end
  return string.char(n % 128 + 128) .. varint(math.floor(n / 128))
end

local function read_varint(text, at)
  local byte = text:byte(at)
  if byte < 128 then return byte, at + 1 end
  local higher, after = read_varint(text, at + 1)
  return byte - 128 + higher * 128, after
end

-- Describes the message at a position: its tag, the position and size of its data, and whether the sender has finished.
local function parse(text, at)
  local length, first = read_varint(text, at + 6)
  local last, size = first + length - 1, 0
  if length > 0 and text:byte(first) == 10 then size, first = read_varint(text, first + 1) end
  return text:byte(at + 5), first, size, first + size <= last
end

-- Returns the start of a response whose data consists of the given bytes and of as many more as the size says.
local function response(tag, data, size, ended)
  local inner = (ended and "\16\1" or "") .. "\10" .. varint(#data + size) .. data
  local outer = string.char(tag) .. varint(#inner + size) .. inner
  local n = #outer + size
  return string.char(0, math.floor(n / 2^24), math.floor(n / 2^16) % 256, math.floor(n / 2^8) % 256, n % 256) .. outer
end

-- Returns the head of the POST request that replaces a CONNECT request, or nil if the request is unusual. HTTP/1.0 keeps the
-- response from being chunked, so that it can go to the client unchanged. The host selects no service's virtual host, whose
-- routes for POST would decide which filters run.
local function as_post(head)
  local target, headers = head:match("^CONNECT ([%w._:%[%]-]+) HTTP/1%.[01]\r?\n(.*)")
  if not target then return nil end
  local out = "POST http://tunnel.invalid/" .. target .. " HTTP/1.0\r\ntransfer-encoding: chunked\r\n"
  for line in headers:gmatch("[^\n]*\n") do
    if not line:lower():match("^content%-length:%s*0%s*$") then out = out .. line end
  end
  return out
end

function envoy_on_request(handle)
  local head = "" -- nil once the request's head has been passed on
  local chunked, responded, in_chunk = false, false, false

  -- Returns what precedes the given number of the client's bytes.
  local function next_chunk(size)
    if not chunked then return "" end
    local line = string.format(in_chunk and "\r\n%x\r\n" or "%x\r\n", size)
    in_chunk = true
    return line
  end

  -- Returns the response to a whole message.
  local function convert(tag, data, ended)
    if tag == FROM_SERVER then
      if chunked and not responded then data = data:gsub("^HTTP/1%.0", "HTTP/1.1") end
      responded = true
      return response(tag, data, 0) .. (ended and CLOSE or "")
    end
    local out = ""
    if head then
      head = head .. data
      local _, last = head:find("\n\r?\n")
      if not last and not ended and #head <= MAX_HEAD then return response(tag, "", 0) end
      local post = last and as_post(head:sub(1, last))
      if post then
        out, data, chunked = post, head:sub(last + 1), true
      else
        data = head -- the connection manager rejects the request, or opens a tunnel that a half-close ends
      end
      head = nil
    end
    if #data > 0 then out = out .. next_chunk(#data) .. data end
    if ended and chunked then return response(tag, out .. next_chunk(0) .. "\r\n", 0) end
    return response(tag, out, 0, ended)
  end

  -- Most messages need only a new prefix. Their data passes as it arrives, because copying it costs most of the time.
  local passing, rest = 0, ""
  for chunk in handle:bodyChunks() do
    if passing >= chunk:length() then
      passing = passing - chunk:length()
    else
      local text = rest .. chunk:getBytes(0, chunk:length())
      local out, at = {text:sub(1, passing)}, passing + 1
      while #text - at >= 4 do
        local a, b, c, d = text:byte(at + 1, at + 4)
        local last = at + 4 + ((a * 256 + b) * 256 + c) * 256 + d
        if #text < math.min(last, at + MAX_PREFIX) then break end
        local tag, first, size, ended = parse(text, at)
        if size > 0 and not ended and (tag == FROM_CLIENT and not head or tag == FROM_SERVER and responded) then
          out[#out + 1] = response(tag, tag == FROM_CLIENT and next_chunk(size) or "", size)
          out[#out + 1] = text:sub(first, last)
        elseif last <= #text then
          out[#out + 1] = convert(tag, text:sub(first, first + size - 1), ended)
        else
          break
        end
        at = last + 1
      end
      passing, rest = math.max(at - #text - 1, 0), text:sub(at)
      chunk:setBytes(table.concat(out))
    end
  end
end
