-- Replaces the content of a reserved job of the set `failed`. `ARGV` has its id, the token, and the arguments of `add` from
-- the name on. The job keeps its options, but is urgent only if its new content says so.
-- Returns `done` or `stale`.
local id, token, name, data = unpack(ARGV, 1, 4)
local key = prefix .. id
if (call('GET', key .. ':windlass') or ''):match('^%S+') ~= token or not call('ZSCORE', prefix .. 'failed', id) then
  return 'stale'
end
call('HSET', key, 'name', name, 'data', data)
call('HDEL', key, 'windlass:base64', 'windlass:properties')
if (tonumber(call('HGET', key, 'priority')) or 0) < 0 then call('HSET', key, 'priority', 0) end
call('HSET', key, unpack(ARGV, 6))
return 'done'
