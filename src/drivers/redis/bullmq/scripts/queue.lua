-- Puts jobs into the states of a queue, and announces that. A flow can span several queues.
local queues = {}

local function open(name)
  if queues[name] then return queues[name] end
  local meta = call('HMGET', name .. 'meta', 'paused', 'version', 'opts.maxLenEvents', 'concurrency', 'max', 'duration')
  local queue = {
    prefix = name,
    is_paused = meta[1],
    ready = name .. 'wait',
    kept_events = math.floor(tonumber(meta[3]) or 10000),
    concurrency = tonumber(meta[4]),
    rate = tonumber(meta[5]),
    period = tonumber(meta[6]),
  }
  -- When BullMQ 5 resumes a queue, the list `paused` overwrites `wait`. BullMQ 6 merges both.
  local major = tonumber((meta[2] or ''):match('^bullmq:(%d+)')) or 5
  if queue.is_paused and (major < 6 or exists(name .. 'paused')) then queue.ready = name .. 'paused' end
  queues[name] = queue
  return queue
end

-- Only the first event of a script trims the stream, so that listeners can read all of them.
local function emit(queue, ...)
  if queue.is_trimmed then return call('XADD', queue.prefix .. 'events', '*', 'event', ...) end
  call('XADD', queue.prefix .. 'events', 'MAXLEN', '~', queue.kept_events, '*', 'event', ...)
  queue.is_trimmed = true
end

-- Wakes an idle BullMQ worker, which then wakes the next one.
local function wake(queue)
  if queue.is_paused or queue.is_awake then return end
  call('ZADD', queue.prefix .. 'marker', 0, '0')
  queue.is_awake = true
end

-- The score of a prioritized job is its priority, followed by 32 bits for the order within that.
local LEVEL = 2 ^ 32

-- Stores the id of a waiting job, as BullMQ does. `urgent.lua` extends this.
local function place(queue, id, priority, goes_first)
  if priority == 0 then return call(goes_first and 'RPUSH' or 'LPUSH', queue.ready, id) end
  local number = goes_first and 0 or call('INCR', queue.prefix .. 'pc') % LEVEL
  call('ZADD', queue.prefix .. 'prioritized', priority * LEVEL + number, id)
end

-- Puts a job before or behind the waiting ones of its priority. `previous` is its state so far, if it has one.
local function enqueue(queue, id, goes_first, previous)
  wake(queue)
  place(queue, id, tonumber(call('HGET', queue.prefix .. id, 'priority')) or 0, goes_first)
  if previous then emit(queue, 'waiting', 'jobId', id, 'prev', previous) else emit(queue, 'waiting', 'jobId', id) end
end

-- Returns the time of the first job in a set `delayed`. Nil if it is empty.
local function first_due(delayed)
  local score = call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2]
  return score and math.floor(score / TICK)
end

local function postpone(queue, id, delay)
  local delayed, due = queue.prefix .. 'delayed', now + math.floor(delay)
  local number = math.min(call('ZCOUNT', delayed, due * TICK, (due + 1) * TICK - 1), TICK - 1)
  -- An idle BullMQ worker sleeps until the time in this marker.
  call('ZADD', queue.prefix .. 'marker', math.min(due, first_due(delayed) or due), '1')
  call('ZADD', delayed, due * TICK + number, id)
  emit(queue, 'delayed', 'jobId', id, 'delay', due)
end

-- Creates a job. `options` is JSON. `...` are further fields with their values.
local function add(queue, id, name, data, options, ...)
  local chosen = decode(options)
  local delay, priority = tonumber(chosen.delay) or 0, tonumber(chosen.priority) or 0
  emit(queue, 'added', 'jobId', id, 'name', name)
  call(
    'HSET', queue.prefix .. id, 'name', name, 'data', data, 'opts', options, 'timestamp', now, 'delay', delay,
    'priority', priority, ...
  )
  if delay > 0 then postpone(queue, id, delay) else enqueue(queue, id, chosen.lifo == true) end
end
