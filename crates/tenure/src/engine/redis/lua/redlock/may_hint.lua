-- Checks whether the user may send and receive the hints that announce a release.
--
-- ARGV[1]  the prefix of the locks' channels
--
-- Reply: 0 if a permission is missing, and otherwise 1. A server before Redis 7.0 cannot check, and replies
-- 1.
--
-- Invariant: it publishes nothing, and adds nothing to the ACL log.
local channel_prefix = ARGV[1]
local was_checked, is_permitted = pcall(function()
  return redis.acl_check_cmd('PUBSUB', 'NUMSUB')
    and redis.acl_check_cmd('PUBLISH', channel_prefix, '')
    and redis.acl_check_cmd('SUBSCRIBE', channel_prefix)
    and redis.acl_check_cmd('UNSUBSCRIBE')
end)
if was_checked and not is_permitted then return 0 end
return 1
