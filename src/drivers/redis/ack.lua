-- Deletes the messages of deliveries. `ARGV` has the group and the deliveries. Returns an empty list if all are
-- deleted. Otherwise returns 1 for each deleted message, and 0 for each delivery that had ended before.
local stream, results = KEYS[1], {}
if redis.call('XACK', stream, unpack(ARGV)) == #ARGV - 1 then
  redis.call('XDEL', stream, unpack(ARGV, 2))
else
  for i = 2, #ARGV do results[i - 1] = redis.call('XDEL', stream, ARGV[i]) end
end
return results
