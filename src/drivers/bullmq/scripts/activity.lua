-- Looks at the 100 jobs that have been active for the longest time. Returns the milliseconds since the oldest of them was
-- due, 1 if a worker has locked one, 1 if the queue is paused, and 1 if its rate limit is in use.
local oldest, is_locked = false, 0
for _, id in ipairs(call('LRANGE', prefix .. 'active', -100, -1)) do
  local job = call('HMGET', prefix .. id, 'timestamp', 'delay')
  if tonumber(job[1]) then oldest = math.max(oldest or 0, now - job[1] - (tonumber(job[2]) or 0)) end
  if is_locked == 0 then is_locked = call('EXISTS', prefix .. id .. ':lock') end
end
local is_paused = call('HMGET', KEYS[1], 'paused')[1]
return { oldest, is_locked, is_paused and 1 or 0, exists(prefix .. 'limiter') and 1 or 0 }
