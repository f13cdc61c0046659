-- Wakes idle sources, so that they learn the time of a message that was just added to a sorted set. They read the stream
-- `signal`. Each command here is optional: without it, the sources find the message at their next check, within 5 s.
local announced = {}

-- Returns true if the sources will fetch by the time `due` anyway.
local function is_covered(signal, key, due)
  if due - now > 5000 then return redis.pcall('ZRANGEBYSCORE', key, '-inf', due - 1, 'LIMIT', 0, 1)[1] end
  -- An earlier message may have had no signal.
  local latest = redis.pcall('XRANGE', signal, '-', '+')[1]
  local time = latest and latest[2][1] == key and tonumber(latest[2][2])
  return time and time > now and time <= due
end

local function announce(signal, key, due)
  if announced[key] and announced[key] <= due then return end
  announced[key] = due
  if is_covered(signal, key, due) then return end
  if type(redis.pcall('XADD', signal, 'MAXLEN', 1, '*', key, due)) == 'string' then
    redis.pcall('PEXPIRE', signal, 10000)
  end
end
