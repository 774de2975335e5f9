-- Cycles through the requests in a file, which has a path, a tab and a body on each line.
-- Arguments: the method, the file, and a first number. "$n" is different in every request.
local method, number
local paths, bodies = {}, {}

function init(args)
  method, number = args[1], tonumber(args[3])
  for line in io.lines(args[2]) do
    paths[#paths + 1], bodies[#bodies + 1] = line:match("(.*)\t(.*)")
  end
end

function request()
  number = number + 1
  local at = number % #paths + 1
  local body = bodies[at] ~= "" and bodies[at]:gsub("%$n", number) or nil
  return wrk.format(method, (paths[at]:gsub("%$n", number)), nil, body)
end
