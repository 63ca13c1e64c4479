-- Remembers buyers who may have an order. ARGV from 2: their names.
if not is_loaded then return 0 end
local added = 0
for i = 2, #ARGV do added = added + redis.call('SADD', former, ARGV[i]) end
-- The nodes must fetch the names again.
if added > 0 then redis.call('HINCRBY', counts, '#revision', 1) end
seal(false)
return 1
