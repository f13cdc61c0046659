-- Deletes waiting jobs, or promotes delayed ones if `ARGV[1]` is 1. Each further argument has the time at which a job was
-- added, a space, and its id. Returns the number of changed jobs.
if is_missing() then return nil end
ignore_memory_limit()
local queue = open(prefix)

-- Takes a job out of its state, and returns the name of that. Returns nil for a job that does not wait.
local function take(id)
  for _, set in ipairs({ 'delayed', 'prioritized' }) do
    if call('ZREM', prefix .. set, id) == 1 then return set end
  end
  -- The oldest jobs are at the end of a list.
  for _, list in ipairs({ 'wait', 'paused' }) do
    if call('LREM', prefix .. list, -1, id) == 1 then return list end
  end
end

local function delete(id)
  local state = take(id)
  if not state then return 0 end
  remove(id)
  emit(queue, 'removed', 'jobId', id, 'prev', state)
  return 1
end

local function promote(id)
  if call('ZREM', prefix .. 'delayed', id) == 0 then return 0 end
  call('HSET', prefix .. id, 'delay', 0)
  enqueue(queue, id, false, 'delayed')
  return 1
end

local changed = 0
for at = 2, #ARGV do
  local added_at, id = string.match(ARGV[at], '^(%d+) (.*)$')
  if added_at == '0' or tonumber(call('HGET', prefix .. id, 'timestamp')) == tonumber(added_at) then
    changed = changed + (ARGV[1] == '1' and promote or delete)(id)
  end
end
return changed
