-- Carries out `acquire`, `renew`, `check` or `release` for the owner of an exclusive queue. Returns true if the queue is
-- this owner's. All its keys expire with the lease, so a crash leaves none.
--
-- The last keys are those that only last a few seconds, and the subscribers of the topic if there is one.
local stream, owner_key = KEYS[1], KEYS[2]
local action, owner, lease, group, has_topic = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4], ARGV[5] == '1'
local last = has_topic and #KEYS - 1 or #KEYS
local subscribers, BRIEF_KEYS = has_topic and KEYS[#KEYS], 3

local time_left = redis.call('PTTL', stream)
local is_ours = time_left >= 0 and redis.call('GET', owner_key) == owner
if action == 'acquire' and time_left == -2 then
  -- The first write fails while the server is short of memory. This one also fails before a stream could stay for ever.
  redis.call('SET', owner_key, owner, 'PX', lease)
  redis.call('PEXPIRE', owner_key, lease)
  redis.call('DEL', unpack(KEYS, 3, last))
  redis.call('XGROUP', 'CREATE', stream, group, 0, 'MKSTREAM')
elseif action == 'check' or not is_ours then
  return is_ours
elseif action == 'release' then
  redis.call('UNLINK', unpack(KEYS, 1, last))
  if subscribers then redis.call('ZREM', subscribers, stream) end
  return true
end

for i = 1, last - BRIEF_KEYS do redis.call('PEXPIRE', KEYS[i], lease) end
if subscribers then
  redis.call('ZREMRANGEBYSCORE', subscribers, '-inf', now - 1)
  redis.call('ZADD', subscribers, now + lease, stream)
  -- Another subscriber can have a longer lease.
  if redis.call('PTTL', subscribers) < lease then redis.call('PEXPIRE', subscribers, lease) end
end
return true
