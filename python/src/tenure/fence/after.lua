-- Closes `body` from before.lua, and calls it without the fence's one key and six arguments.
end
local keys = {}
for index = 2, #KEYS do keys[index - 1] = KEYS[index] end
local arguments = {}
for index = 7, #ARGV do arguments[index - 6] = ARGV[index] end
return {'ok', body(keys, arguments)}
