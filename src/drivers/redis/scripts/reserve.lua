-- Reserves up to `ARGV[1]` calls of a shared limit, `ARGV[2]` apart and at most `ARGV[3]` ahead. The key has the time of the
-- last one. Returns the time, the first free slot, and the number of calls. All times are microseconds.
local time = redis.call('TIME')
local now, interval = time[1] * 1000000 + time[2], tonumber(ARGV[2])
local horizon = now + ARGV[3]
-- A later slot means that the clock was set back.
local last = math.min(tonumber(redis.call('GET', KEYS[1])) or 0, horizon)
local first = math.max(now, last + interval)
local calls = math.min(ARGV[1], math.floor((horizon - first) / interval) + 1)
if calls > 0 then last = first + (calls - 1) * interval end
-- A server that is short of memory allows a write only after another one, and consumers must still empty its queues.
redis.pcall('DEL', KEYS[1])
redis.call('SET', KEYS[1], last, 'PX', math.ceil(interval / 1000) + 60000)
return { now, first, calls }
