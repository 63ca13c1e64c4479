-- Dates the start of a cluster node, during a connection's handshake.
--
-- KEYS[1]  the key for find_start, if the node has a slot that can store it
-- ARGV     the other arguments of find_start
--
-- Reply: the results of find_start.
--
-- Needs: restart/start.lua
return {find_start(KEYS[1], unpack(ARGV))}
