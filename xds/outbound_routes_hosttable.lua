
-- Selects the cluster of a request that matched a shared virtual host. hosttable.go defines "header" and "entries".
local clusters = {}
for cluster, domains in entries:gmatch("(%S+) ([^\n]+)") do
  for domain in domains:gmatch("%S+") do clusters[domain] = cluster end
end
entries = nil

-- Like Envoy, this function ignores case and the port, and prefers an exact domain to a wildcard.
function envoy_on_route(handle)
  local value = handle:headers():get(header)
  local cluster = clusters[value] or clusters[(value:lower():gsub(":[^:%]]*$", ""):gsub("%.$", ""))]
  if cluster then return cluster end
  local target = value:match("^([^|]*)|")
  return clusters[target .. "|*"] or target:match("/(.*)")
end
