-- wrk script: registers a new instance with every request.
-- Argument: a file of request bodies, used in turn, in which a counter replaces @.
local bodies, count = {}, 0

function init(args)
  for body in io.lines(args[1]) do
    bodies[#bodies + 1] = body
  end
end

function request()
  count = count + 1
  local body = bodies[count % #bodies + 1]:gsub("@", count)
  return wrk.format("PUT", "/v1/catalog/register", nil, body)
end
