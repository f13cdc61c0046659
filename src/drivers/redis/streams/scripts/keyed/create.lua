-- Creates a keyed queue with the limit `ARGV[4]`, unless it exists. Returns its limit.
if is_claimed(stream) then return CLAIMED end
if not trim and not exists(stream) then
  redis.call('UNLINK', line, ready, timers, leases, sizes, copies, early)
  redis.call('SET', limit_key, ARGV[4])
  redis.call('XGROUP', 'CREATE', stream, group, 0, 'MKSTREAM')
  limit = tonumber(ARGV[4])
end
if limit then create(dead_letters, group) end
return limit
