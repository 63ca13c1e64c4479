-- An exclusive holder hands the key over. It has no queue entry itself.
if is_mine then
  admit()
  if stale then mark() end
  if taken == 0 then redis.call('DEL', lock) end
  return 1
end

