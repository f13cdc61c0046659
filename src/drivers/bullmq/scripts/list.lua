-- Returns the ids of up to `ARGV[1]` jobs in the order of their delivery: the delayed ones if `ARGV[2]` is 1, or else the
-- ready ones. A job from the set `delayed` has its due time, and a parent that waits for its children has 0.
if is_missing() then return nil end
local limit, jobs = tonumber(ARGV[1]), {}

local function add_set(name, min, max, time)
  local found = call('ZRANGEBYSCORE', prefix .. name, min, max, 'WITHSCORES', 'LIMIT', 0, limit - #jobs)
  for i = 1, #found, 2 do jobs[#jobs + 1] = { found[i], name == 'delayed' and math.floor(found[i + 1] / TICK) or time } end
end

if ARGV[2] == '1' then
  add_set('delayed', LAST_DUE + 1, '+inf')
  add_set('waiting-children', '-inf', '+inf', 0)
  return jobs
end
for _, list in ipairs({ 'paused', 'wait' }) do
  local found = #jobs < limit and call('LRANGE', prefix .. list, #jobs - limit, -1) or {}
  for index = #found, 1, -1 do jobs[#jobs + 1] = { found[index], false } end
end
add_set('prioritized', '-inf', '+inf', false)
add_set('delayed', '-inf', LAST_DUE)
return jobs
