-- Locks the next jobs. Returns them, and the time at which each scheduled run among them was due, if it is the latest.
-- Without jobs, also returns the milliseconds until time alone may bring one, the event after which to fetch again, and
-- 1 for a paused queue.
local count, bytes, lease, token = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], ARGV[4]
if is_missing() then return nil end
ignore_memory_limit()
local queue, active, delayed, limiter = open(prefix), prefix .. 'active', prefix .. 'delayed', prefix .. 'limiter'

-- An active job without a lock has lost its worker. Of all sources, one looks for such jobs twice a second.
local function return_stalled()
  if not call('SET', prefix .. 'windlass:checked', '', 'NX', 'PX', 500) then return end
  for _, id in ipairs(call('LRANGE', active, 0, -1)) do
    if not exists(prefix .. id .. ':lock') then
      if read(id) then
        call('HINCRBY', prefix .. id, 'stc', 1)
        enqueue(queue, id, true, 'active')
        emit(queue, 'stalled', 'jobId', id)
      end
      call('LREM', active, 1, id)
    end
  end
end

local function enqueue_due()
  for _, id in ipairs(call('ZRANGEBYSCORE', delayed, '-inf', LAST_DUE, 'LIMIT', 0, 1000)) do
    if read(id) then
      call('HSET', prefix .. id, 'delay', 0)
      enqueue(queue, id, false, 'delayed')
    end
    call('ZREM', delayed, id)
  end
end

-- Returns true if an urgent job of the surplus outranks the first one in the list. Without a surplus, it looks only once.
local has_surplus = true
local function is_surplus_next()
  if not has_surplus then return false end
  local rank = rank_at(call('ZRANGE', prefix .. 'prioritized', 0, 0, 'WITHSCORES')[2])
  has_surplus = rank < 0
  return has_surplus and rank < rank_of(queue, waiting_at(queue, 1))
end

-- Urgent jobs come first, then plain ones, and then those with a priority of BullMQ.
local function pop()
  local id = not is_surplus_next() and call('RPOPLPUSH', prefix .. 'wait', active)
  if id then return id end
  id = call('ZPOPMIN', prefix .. 'prioritized')[1]
  if id then call('LPUSH', active, id) end
  return id
end

-- Returns the milliseconds until the period of the rate limit ends. Starts one if none runs.
local function end_of_period()
  local left = call('PTTL', limiter)
  if left < 0 then
    left = math.ceil(math.abs(queue.period or 1000))
    call('PEXPIRE', limiter, left)
  end
  return math.max(left, 1)
end

-- Returns the milliseconds until an active job may be stalled. Nil if no lock can end.
local function first_lock_end()
  local ids, first = call('LRANGE', active, 0, 32), nil
  -- A busy queue has many empty fetches, and a long list would slow them down.
  if #ids > 32 then return 500 end
  for _, id in ipairs(ids) do
    local left = call('PTTL', prefix .. id .. ':lock')
    -- The lock has ended since the last search.
    if left == -2 then left = 250 end
    if left >= 0 then first = math.min(first or math.huge, left + 1) end
  end
  return first
end

return_stalled()
enqueue_due()
if queue.is_paused then count = 0 end
if queue.concurrency then count = math.min(count, queue.concurrency - call('LLEN', active)) end
-- The key `limiter` counts the jobs of a period, and expires at its end. `queue.rateLimit` sets it to the largest safe
-- integer of JavaScript, which stops a queue without a global rate limit, too.
local allowed = (queue.rate or 2 ^ 53 - 1) - (tonumber(call('GET', limiter)) or 0)
if allowed <= 0 then return { {}, {}, end_of_period(), false, 0 } end
count = math.min(count, allowed)

local jobs, runs = {}, {}
while #jobs < count and bytes > 0 do
  local id = pop()
  if not id then break end
  local job, size = read(id)
  if job then
    call('SET', prefix .. id .. ':lock', token, 'PX', lease)
    call('HSET', prefix .. id, 'processedOn', now, 'ats', (tonumber(job[STARTS]) or 0) + 1)
    emit(queue, 'active', 'jobId', id, 'prev', 'waiting')
    local due = job[SCHEDULER] and tonumber(call('ZSCORE', prefix .. 'repeat', job[SCHEDULER]))
    if due and due == tonumber(id:match(':(%d+)$') or '') then runs[#runs + 1] = { id, due } end
    jobs[#jobs + 1], bytes = job, bytes - size
  else
    call('LREM', active, 1, id)
  end
end
if #jobs > 0 then
  if queue.rate then
    call('INCRBY', limiter, #jobs)
    end_of_period()
  end
  return { jobs, runs, false, false, 0 }
end

local due, time = first_due(delayed), first_lock_end()
if due then time = math.min(time or 3600000, math.max(due - now, 1)) end
-- An event that is trimmed at once may wake no source.
if queue.kept_events < 1 then time = math.min(time or 500, 500) end
local last_event = call('XREVRANGE', prefix .. 'events', '+', '-', 'COUNT', 1)[1]
return { {}, {}, time or false, last_event and last_event[1] or '0', queue.is_paused and 1 or 0 }
