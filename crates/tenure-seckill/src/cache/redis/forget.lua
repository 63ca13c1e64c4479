-- Removes this shop's keys of a sale.
redis.call('DEL', counts, buyers, reservations, former, names)
if not is_separate then redis.call('DEL', KEYS[6]) end
return 1
