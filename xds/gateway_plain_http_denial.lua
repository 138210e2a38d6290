-- Changes the denials of a plain HTTP port. No token can help there, so no denial asks for one. This file follows
-- gateway_login_response_denial_page.lua.

local explain_with_user = explain

user_of = function() return {} end

explain = function(handle, headers, reason)
  local text = explain_with_user(handle, headers, (reason:gsub("%[token%]", "")))
  return text and (text:gsub("Ask the owner of this service for access%.",
    "A request over plain HTTP never has a user. If you have an account, use https instead."))
end
