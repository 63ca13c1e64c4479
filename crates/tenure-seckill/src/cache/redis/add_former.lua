-- Remembers buyers who may have an order. ARGV from 2: their names.
if not is_loaded then return 0 end
if add_former_buyers(2, #ARGV) then redis.call('HINCRBY', counts, '#revision', 1) end
seal(false)
return 1
