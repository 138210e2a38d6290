-- Resets TCP connections of this Envoy process. Each line of the request body identifies a connection by its local
-- and remote ends. An end is a 16-byte IP address and a port, in hexadecimal, and the local end may be "*". The response
-- repeats the lines of the connections that were reset. A body such as "stalled 0.25" or "crowded 0.25 100" instead selects a share of the
-- connections. The constants are those of Linux.
local ffi = require("ffi")
ffi.cdef[[
int dup(int fd);
int close(int fd);
int connect(int fd, const void *address, uint32_t size);
int getpeername(int fd, void *address, uint32_t *size);
int getsockname(int fd, void *address, uint32_t *size);
int getsockopt(int fd, int level, int name, void *value, uint32_t *size);
]]
local C = ffi.C
local AF_INET, AF_INET6, SOL_IP, SOL_IPV6, SO_ORIGINAL_DST = 2, 10, 0, 41, 80
local SOCKADDR_SIZE = 28
local SOL_TCP, TCP_INFO, TCP_INFO_SIZE, TCP_NOTSENT_LOWAT = 6, 11, 148, 25
local UNACKED, LAST_DATA_SENT, SEGMENTS_IN, NOTSENT_BYTES = 6, 11, 35, 36 -- indexes of 32-bit fields in struct tcp_info
local TCP_LISTEN = 10

local address, size = ffi.new("uint16_t[?]", SOCKADDR_SIZE / 2), ffi.new("uint32_t[1]")
local bytes = ffi.cast("uint8_t *", address)
local unspecified = ffi.new("uint8_t[?]", SOCKADDR_SIZE) -- AF_UNSPEC

local function hex(first, last)
  local digits = {}
  for i = first, last do
    digits[#digits + 1] = string.format("%02x", bytes[i])
  end
  return table.concat(digits)
end

-- Returns the end that get reports for a socket, or "" if there is none.
local function read_end(get, fd)
  size[0] = SOCKADDR_SIZE
  if get(fd, address, size) ~= 0 then
    return ""
  elseif address[0] == AF_INET then
    return "00000000000000000000ffff" .. hex(4, 7) .. hex(2, 3)
  elseif address[0] == AF_INET6 then
    return hex(8, 23) .. hex(2, 3)
  end
  return ""
end

local function original_destination(fd, value, length)
  if C.getsockopt(fd, SOL_IP, SO_ORIGINAL_DST, value, length) == 0 then
    return 0
  end
  return C.getsockopt(fd, SOL_IPV6, SO_ORIGINAL_DST, value, length)
end

-- Returns the wanted line that identifies a socket, or nil. Envoy may know a redirected connection by its original
-- destination.
local function match(wanted, fd)
  local remote = read_end(C.getpeername, fd)
  if remote == "" then
    return nil
  end
  return wanted["* " .. remote] or wanted[read_end(C.getsockname, fd) .. " " .. remote] or wanted[read_end(original_destination, fd) .. " " .. remote]
end

-- Resets a socket if it is wanted, and returns its line. Another thread may close the descriptor and reuse its
-- number at any time, so the function checks a duplicate again before it resets that duplicate.
local function reset(wanted, fd)
  if not match(wanted, fd) then
    return nil
  end
  local copy = C.dup(fd)
  if copy < 0 then
    error("no free file descriptor")
  end
  local line = match(wanted, copy)
  local done = line and C.connect(copy, unspecified, SOCKADDR_SIZE) == 0
  C.close(copy)
  return done and line
end

local function descriptor_limit()
  local file = assert(io.open("/proc/self/status"))
  local status = file:read("*a")
  file:close()
  return tonumber(status:match("FDSize:%s*(%d+)"))
end

local info, number = ffi.new("uint32_t[?]", TCP_INFO_SIZE / 4), ffi.new("int[1]")

-- Returns the milliseconds since a connection last sent data, or nil unless it waits for a slow reader. A connection to
-- another proxy may carry the requests of others, so it does not count merely because it is busy.
local function stalled_for(fd)
  size[0] = TCP_INFO_SIZE
  if C.getsockopt(fd, SOL_TCP, TCP_INFO, info, size) ~= 0 or info[NOTSENT_BYTES] == 0 then
    return nil
  end
  size[0] = 4
  local client = C.getsockopt(fd, SOL_TCP, TCP_NOTSENT_LOWAT, number, size) == 0 and number[0] > 0 -- set by the agent
  local window_stays_closed = info[UNACKED] == 0 and info[LAST_DATA_SENT] >= 1000
  return (client or window_stays_closed) and info[LAST_DATA_SENT] or nil
end

-- Returns the lines of a share of the stalled connections.
local function longest_stalled(share)
  local found, lines = {}, {}
  for fd = 0, descriptor_limit() - 1 do
    local waited = stalled_for(fd)
    if waited then
      found[#found + 1] = {waited = waited, line = read_end(C.getsockname, fd) .. " " .. read_end(C.getpeername, fd)}
    end
  end
  table.sort(found, function(a, b) return a.waited > b.waited end)
  for i = 1, math.min(math.ceil(share * #found), #found) do
    lines[i] = found[i].line
  end
  return table.concat(lines, "\n")
end

-- Returns the accepted connections, grouped by the peer's IPv4 address or IPv6 /64 network, and their number.
local function accepted_by_peer()
  local listening, open = {}, {}
  for fd = 0, descriptor_limit() - 1 do
    size[0] = TCP_INFO_SIZE
    if C.getsockopt(fd, SOL_TCP, TCP_INFO, info, size) == 0 then
      local here = read_end(C.getsockname, fd)
      if ffi.cast("uint8_t *", info)[0] == TCP_LISTEN then
        listening[here:sub(-4)] = true
      else
        open[#open + 1] = {here = here, peer = read_end(C.getpeername, fd), segments = info[SEGMENTS_IN]}
      end
    end
  end
  local groups, total = {}, 0
  for _, c in ipairs(open) do
    if listening[c.here:sub(-4)] and c.peer ~= "" then
      local key = c.peer:match("^00000000000000000000ffff........") or c.peer:sub(1, 16)
      groups[key], total = groups[key] or {}, total + 1
      table.insert(groups[key], c)
    end
  end
  return groups, total
end

-- Returns the lines of a share of the accepted connections, chosen so that the largest groups end up equally large.
local function most_crowded(share, keep)
  local groups, total = accepted_by_peer()
  local found, lines = {}, {}
  for _, group in pairs(groups) do
    table.sort(group, function(a, b) return a.segments > b.segments end)
    for rank = keep + 1, #group do
      found[#found + 1] = {rank = rank, line = group[rank].here .. " " .. group[rank].peer}
    end
  end
  table.sort(found, function(a, b) return a.rank > b.rank end)
  for i = 1, math.min(math.ceil(share * total), #found) do
    lines[i] = found[i].line
  end
  return table.concat(lines, "\n")
end

local selections = {stalled = longest_stalled, crowded = most_crowded}

function envoy_on_request(request)
  local body, wanted, done = request:body(), {}, {}
  local lines = body:getBytes(0, body:length())
  local selection, share, keep = lines:match("^(%a+) (%S+) ?(.*)")
  for line in (selections[selection] and selections[selection](tonumber(share), tonumber(keep)) or lines):gmatch("[^\n]+") do
    wanted[line] = line
  end
  for fd = 0, descriptor_limit() - 1 do
    done[#done + 1] = reset(wanted, fd) or nil
  end
  request:respond({[":status"] = "200"}, table.concat(done, "\n"))
end
