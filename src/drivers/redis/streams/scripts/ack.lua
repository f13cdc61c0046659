-- Acks entries of the stream. `ARGV` has the group and the entries. Returns an empty list if all were pending.
-- Otherwise returns 1 for each that was, and 0 for each delivery that had ended before.
local results = {}
if not is_exclusive then
  for i = 2, #ARGV do results[i - 1] = redis.call('XACK', stream, group, ARGV[i]) end
elseif redis.call('XACK', stream, unpack(ARGV)) == #ARGV - 1 then
  redis.call('XDEL', stream, unpack(ARGV, 2))
else
  for i = 2, #ARGV do results[i - 1] = redis.call('XDEL', stream, ARGV[i]) end
end
return results
