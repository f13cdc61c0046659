-- Looks at the 100 jobs that have been active for the longest time. Returns the milliseconds since the oldest of them was
-- due, 1 if a worker has locked one, 1 if the queue is paused, and 1 if its rate limit is in use. Then returns the
-- number of finished jobs, and the milliseconds since the last failure, and without a completion.
local oldest, is_locked = false, 0
for _, id in ipairs(call('LRANGE', prefix .. 'active', -100, -1)) do
  local job = call('HMGET', prefix .. id, 'timestamp', 'delay')
  if tonumber(job[1]) then oldest = math.max(oldest or 0, now - job[1] - (tonumber(job[2]) or 0)) end
  if is_locked == 0 then is_locked = call('EXISTS', prefix .. id .. ':lock') end
end
local is_paused = call('HMGET', KEYS[1], 'paused')[1]

-- Each new job takes a number, also one with its own id. A user who only counts may lack GET.
local added = redis.pcall('GET', prefix .. 'id')
local finished = type(added) ~= 'table' and tonumber(added or 0) or false
for command, names in pairs({ LLEN = { 'wait', 'paused', 'active' }, ZCARD = { 'prioritized', 'delayed', 'waiting-children' } }) do
  for _, name in ipairs(names) do finished = finished and finished - call(command, prefix .. name) end
end

-- The latest retry is usually at one end of the set.
local failed = false
for _, range in ipairs({ { 0, 49 }, { -50, -1 } }) do
  for _, id in ipairs(call('ZRANGE', prefix .. 'delayed', range[1], range[2])) do
    local started = tonumber(call('HMGET', prefix .. id, 'processedOn')[1])
    if started then failed = math.min(failed or math.huge, math.max(0, now - started)) end
  end
end

-- Removed jobs and dropped duplicates count as finished, too. Only the events show that no worker has completed them.
local function time_without_completion()
  local quiet, start = false, '+'
  for _, count in ipairs({ 10, 100, 1000 }) do
    for _, event in ipairs(redis.pcall('XREVRANGE', prefix .. 'events', start, '-', 'COUNT', count)) do
      quiet, start = math.max(0, now - event[1]:match('^%d+')), '(' .. event[1]
      if event[2][2] == 'completed' then return quiet end
      if event[2][2] == 'failed' then failed = math.min(failed or quiet, quiet) end
    end
  end
  return quiet
end

local quiet, is_limited = time_without_completion(), exists(prefix .. 'limiter')
finished = finished and finished >= 0 and finished
return { oldest, is_locked, is_paused and 1 or 0, is_limited and 1 or 0, finished, failed, quiet }
