-- The rest of a release: for a shared holder or a waiter.
local owner = string.sub(ARGV[1], 4, 35)
survey()
local given = take_out(owner) or leave(owner)
admit()
if stale then mark() end
return given and 1 or 0
