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

local queue = open(prefix)
local surplus = call('ZRANGEBYSCORE', prefix .. 'prioritized', '-inf', '(0', 'WITHSCORES', 'LIMIT', 0, limit)
local next_of_surplus = 1

local function add_ready(id)
  if #jobs < limit then jobs[#jobs + 1] = { id, false } end
end

-- Adds the urgent jobs of the surplus that outrank this one, or all of them.
local function add_surplus_before(id)
  while surplus[next_of_surplus] and rank_at(surplus[next_of_surplus + 1]) < rank_of(queue, id) do
    add_ready(surplus[next_of_surplus])
    next_of_surplus = next_of_surplus + 2
  end
end

for _, list in ipairs({ 'paused', 'wait' }) do
  local found = #jobs < limit and call('LRANGE', prefix .. list, #jobs - limit, -1) or {}
  for index = #found, 1, -1 do
    add_surplus_before(found[index])
    add_ready(found[index])
  end
end
add_surplus_before(nil)
add_set('prioritized', 0, '+inf', false)
add_set('delayed', '-inf', LAST_DUE)
return jobs
