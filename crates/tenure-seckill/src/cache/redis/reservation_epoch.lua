-- Returns the epoch in which the order of a reservation may be written, or nothing if the reservation is lost.
--
-- ARGV from 2: the reservation's field, and the epoch in which its request was admitted.
if not is_loaded or not redis.call('HGET', reservations, ARGV[2]) then return false end
local admitted = tonumber(ARGV[3])
if sale.epoch == admitted then return admitted end
-- During an epoch in between, a cache without this reservation may have rejected a repeat of the request.
local kept = redis.call('HMGET', counts, '#from', '#to')
return tonumber(kept[1]) == admitted and tonumber(kept[2]) == sale.epoch and sale.epoch
