-- Sends one kind of request. Arguments: method, path, body, token, a count, and a first number.
-- "$i" cycles below the count, and "$n" is different in every request.
local method, path, body, headers, count, number

function init(args)
  method, path, body, count, number = args[1], args[2], args[3], tonumber(args[5]), tonumber(args[6])
  headers = {}
  if args[4] ~= "" then headers["X-Consul-Token"] = args[4] end
end

function request()
  number = number + 1
  local values = {i = number % count, n = number}
  local content = body ~= "" and body:gsub("%$(%a)", values) or nil
  return wrk.format(method, (path:gsub("%$(%a)", values)), headers, content)
end
