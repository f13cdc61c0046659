-- Reads and writes the keys of a shared limit. All times are microseconds.
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]

local function read(key)
  return tonumber(redis.call('GET', key)) or 0
end

-- Keeps the value for a minute longer than it matters.
local function write(key, value, lifetime)
  -- A server that is short of memory allows a write only after another one, and consumers must still empty its queues.
  redis.pcall('DEL', key)
  redis.call('SET', key, value, 'PX', math.min(math.ceil(lifetime / 1000), 2 ^ 42) + 60000)
end
