-- Settles reserved jobs of the set `failed`. `ARGV` has the lease, and the five arguments of `settle` for each job.
-- Returns `done`, `stale`, `missing` or an error for each.
local lease, queue, failed = ARGV[1], open(prefix), prefix .. 'failed'
ignore_memory_limit()

-- Lets a job start again with its first attempt. Its parent waits for it again, and it waits for its own children.
local function redrive(id)
  local key, parent = prefix .. id, parent_of(prefix .. id)
  if parent and call('ZREM', parent.key .. ':unsuccessful', key) + call('HDEL', parent.key .. ':failed', key) > 0 then
    call('SADD', parent.key .. ':dependencies', key)
  end
  for _, child in ipairs(call('ZRANGE', key .. ':unsuccessful', 0, -1)) do
    if not exists(child) then call('ZREM', key .. ':unsuccessful', child) end
  end
  if is_blocked(key) then
    call('ZADD', prefix .. 'waiting-children', now, id)
    emit(queue, 'waiting-children', 'jobId', id, 'prev', 'failed')
  else
    enqueue(queue, id, decode(call('HGET', key, 'opts')).lifo == true, 'failed')
  end
  call(
    'HDEL', key, 'atm', 'ats', 'stc', 'processedOn', 'finishedOn', 'failedReason', 'windlass:cause', 'windlass:failedOn',
    'windlass:attempt'
  )
end

local function purge(id)
  local parent = parent_of(prefix .. id)
  if parent and call('ZREM', parent.key .. ':unsuccessful', prefix .. id) == 1 then start_if_free(parent) end
  remove(id)
  emit(queue, 'removed', 'jobId', id, 'prev', 'failed')
end

local function settle(action, id, token, attempt, delay)
  local hold = prefix .. id .. ':windlass'
  local holder, score = (call('GET', hold) or ''):match('^(%S+) (%S+)$')
  if holder ~= token then return 'stale' end
  if action == 'extend' then
    call('PEXPIRE', hold, lease)
    return 'done'
  end
  if action == 'redrive' and not exists(KEYS[1]) then return 'missing' end
  -- With another score or none, a BullMQ program has retried or removed the job meanwhile.
  if call('ZSCORE', failed, id) == score then
    if action == 'remove' then
      purge(id)
    elseif read(id) then
      if action == 'redrive' then redrive(id) end
      if action == 'retry' then call('HSET', prefix .. id, 'windlass:attempt', attempt) end
    end
    if action == 'remove' or action == 'redrive' then call('ZREM', failed, id) end
  end
  if delay == '0' then call('DEL', hold) else call('SET', hold, '', 'PX', delay) end
  return 'done'
end

local results = {}
for at = 2, #ARGV, 5 do
  local _, result = pcall(settle, unpack(ARGV, at, at + 4))
  results[#results + 1] = type(result) == 'table' and result.err or result
end
return results
