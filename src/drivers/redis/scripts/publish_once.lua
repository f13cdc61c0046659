-- Publishes a message, whose fields are in `ARGV`. Returns its entry, or nil if the queue does not exist.
--
-- In a cluster, the call is repeated for 5 s after a lost connection. So `KEYS[2]` keeps the result for 10 s.
local entry = redis.call('GET', KEYS[2])
if not entry then
  entry = redis.call('XADD', KEYS[1], 'NOMKSTREAM', '*', unpack(ARGV))
  if entry then redis.call('SET', KEYS[2], entry, 'PX', 10000) end
end
return entry
