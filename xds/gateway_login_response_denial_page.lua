-- Prepares a response that leaves a gateway: removes the login cookies that an application tries to set, and turns a
-- proxy's denial into a response for somebody outside the mesh. Applications cannot cause the latter, because their
-- own proxies remove x-ztmesh-reason from their responses. The proxy's configuration puts lines before this script
-- that set "has_login" and the variables of pageSettings in gateway_error_pages.go.

local function drop_login_cookies(headers)
  local kept, count = {}, headers:getNumValues("set-cookie")
  for i = 1, count do
    local cookie = headers:getAtIndex("set-cookie", i - 1)
    -- The value counts too, because browsers send a cookie without a name as its bare value.
    if not cookie:match("^[^;]*"):lower():find("__host-zt", 1, true) then kept[#kept + 1] = cookie end
  end
  if #kept == count then return end
  headers:remove("set-cookie")
  for _, cookie in ipairs(kept) do headers:add("set-cookie", cookie) end
end

-- The arguments are HTML.
local function render(title, advice, rest)
  return page_head .. page_template:format(title, title, advice, rest)
end

local function user_of(handle)
  return (handle:streamInfo():dynamicMetadata():get("envoy.filters.http.jwt_authn") or {}).user
end

local function is_page_load(request)
  if request:get("upgrade") then return false end
  local mode = request:get("sec-fetch-mode")
  if mode then return mode == "navigate" end
  return (request:get("accept") or ""):sub(1, 9) == "text/html" and not request:get("x-requested-with")
end

-- Reports whether a proxy has denied a request because of its path, and not because of its method or its upgrade.
local function has_bad_path(request, reason)
  if not reason:find("[form]", 1, true) or request:get(":method"):upper() == "TRACE" then return false end
  local path = request:get(":path"):match("^[^?]*")
  return path:find("[%%\\\128-\255]") or path:find("/.", 1, true)
end

-- Returns the path and the query that the client sent, which a route may have rewritten since.
local function client_path(request)
  return request:get("x-envoy-original-path") or request:get(":path")
end

-- Returns a paragraph with a link to the login, because a grant for users may allow a path that no anonymous grant does.
local function login_link(request)
  local target = client_path(request):gsub("[\"&'<>]", function(c) return "&#" .. c:byte() .. ";" end)
  return '</p><p>If you have an account, the URL may work after you <a href="/.ztmesh/login?' .. target .. '">log in</a>.'
end

-- Changes the headers of a denial, and returns its new body.
local function explain(handle, headers, reason)
  local status, grpc = headers:get(":status"), headers:get("grpc-status") == "7"
  if status ~= "403" and not grpc then return end
  local id = (headers:get("x-ztmesh-decision") or ""):gsub("[^%w-]", "")
  local request = handle:requestHeaders()
  local page = is_page_load(request)
  local title, advice = "Access denied", "Ask the owner of this service for access."
  local user, cross_site = user_of(handle), request:get("x-ztmesh-cross-site")
  local may_log_in = has_login and page and request:get(":method") == "GET" -- a redirect would lose any other request
  local bad_path = has_bad_path(request, reason)
  if reason == "upgrade_failed" then
    advice = "This service does not accept WebSockets or tunnels."
  elseif bad_path then
    title = "URL not accepted"
    advice = "The path of this URL can be read in more than one way, for example because it has an encoded slash, an " ..
      "encoded percent sign or a dot segment. If you need this URL, tell the owner of this service."
    if may_log_in and not user then advice = advice .. login_link(request) end
  elseif not user or reason:find("[token]", 1, true) and not request:get("x-ztmesh-user") then
    status, title = "401", "Authentication required"
    advice = has_login and "Log in or send a valid token, and then try again." or "Send a valid token."
  elseif reason:find("[cross-site]", 1, true) or cross_site and reason:find("[default-deny]", 1, true) then
    advice = "This service does not accept this request from another site."
  end
  if grpc then
    headers:replace("grpc-status", status == "401" and "16" or "7")
    headers:replace("grpc-message", title .. ". Decision ID: " .. id)
    return
  end
  headers:replace("cache-control", "no-store")
  headers:replace("content-type", "text/plain")
  if may_log_in and not bad_path then
    headers:replace(":status", "302")
    headers:replace("location", (status == "401" and "/.ztmesh/login" or "/.ztmesh/denied/" .. id) .. "?" .. client_path(request))
    return title .. ".\n"
  end
  headers:replace(":status", status)
  if status == "401" then headers:replace("www-authenticate", "Bearer") end
  if not page then return title .. ". " .. advice .. " Decision ID: " .. id .. "\n" end
  headers:replace("content-type", "text/html; charset=utf-8")
  local link = user and home_link or ""
  if status == "401" and has_login then link = '<p><a class="button" href="/.ztmesh/login?/">Log in</a></p>\n' end
  return render(title, advice, link .. "<dl><dt>Decision ID</dt><dd>" .. id .. "</dd></dl>\n")
end

-- Replaces the text of a proxy's error if the request is a page load. The customers of a public site have no login, so an
-- outage does not refer them to the home page.
local function show_error(handle, headers)
  local status = headers:get(":status")
  local page, request = error_pages[status], handle:requestHeaders()
  if not (page and request and is_page_load(request)) then return end
  -- A proxy's text is short and not compressed. This check keeps the script from buffering anything else.
  if headers:get("content-encoding") or (tonumber(headers:get("content-length") or "") or math.huge) > 4096 then return end
  local link = (status == "404" or user_of(handle)) and home_link or ""
  local body = handle:body()
  if not body then return end
  body:setBytes(render(page[1], page[2], link .. error_details:format(status)))
  handle:headers():replace("content-type", "text/html; charset=utf-8")
end

function envoy_on_response(handle)
  local headers = handle:headers()
  -- The script runs for a login cookie, for a reason, or for a proxy's error. Only the first can come from an application.
  local has_cookie = (headers:get("set-cookie") or ""):lower():find("__host-zt", 1, true)
  local reason = headers:get("x-ztmesh-reason")
  drop_login_cookies(headers)
  if reason then
    headers:remove("x-ztmesh-reason")
    handle:streamInfo():dynamicMetadata():set("zt.denial", "reason", reason) -- for the records of people
    local text = explain(handle, headers, reason)
    local body = text and handle:body() -- the response to HEAD has none
    if body then body:setBytes(text) end
    if text then return end
  end
  if not has_cookie then show_error(handle, headers) end
end
