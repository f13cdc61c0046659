-- Returns the milliseconds for which the oldest of the next ready jobs has waited, or nil if there is none.
local oldest
local function note(time) oldest = math.min(oldest or now, time) end

local function note_job(id)
  local job = id and call('HMGET', prefix .. id, 'timestamp', 'delay')
  if job and tonumber(job[1]) then note(tonumber(job[1]) + (tonumber(job[2]) or 0)) end
end

note_job(call('LRANGE', prefix .. 'wait', -1, -1)[1])
note_job(call('LRANGE', prefix .. 'paused', -1, -1)[1])
-- Urgent jobs must not hide a backlog.
local queue = open(prefix)
note_job(waiting_at(queue, #more_urgent_than(queue, 0) + 1))
note_job(call('ZRANGE', prefix .. 'prioritized', 0, 0)[1])
local due = call('ZRANGEBYSCORE', prefix .. 'delayed', '-inf', LAST_DUE, 'WITHSCORES', 'LIMIT', 0, 1)[2]
if due then note(math.floor(due / TICK)) end
return oldest and now - oldest
