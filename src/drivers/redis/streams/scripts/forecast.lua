-- Defines `forecast`, which describes the queue after an empty fetch, so that its source can wait. `Forecast` in
-- `receiver.rs` has the fields.
local function sooner(a, b) return a and b and math.min(a, b) or a or b end

-- Returns the milliseconds until a sweep may find an ended lease in a stream. False if nothing is pending.
local function lease_left(key, state)
  if not state or state.pending == 0 then return false end
  -- A busy group has many empty fetches, and a long list would slow them down.
  if state.pending > 32 then return 1000 end
  local left = false
  for _, entry in ipairs(redis.call('XPENDING', key, group, '-', '+', 32)) do
    left = sooner(left, lease_left_of(entry))
  end
  -- The key `expiring` has put off the sweep.
  if left and left <= 0 then return 250 end
  return left and math.min(left, 3600000)
end

local function forecast(has_retries)
  local retried = has_retries and groups_of(retries)[group]
  local due, scores, readers = lease_left(retries, retried), {}, {}
  for index, key in ipairs({ delayed, own_delayed }) do
    local score = redis.call('ZRANGEBYSCORE', key, '-inf', '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
    scores[index] = score or false
    if score then due = sooner(due, math.max(0, math.min(math.ceil(score - now), 3600000))) end
  end
  for name, state in pairs(trim == 'yes' and groups or {}) do
    readers[#readers + 1] = { name, state.pending, state.last }
  end
  -- Without `+xread`, the source polls.
  local signals = redis.pcall('XREAD', 'STREAMS', signal, 0)
  local entries = signals and signals[1] and signals[1][2]
  local ids = { groups[group].last, retried and retried.last or '0-0', entries and entries[#entries][1] or '0-0' }
  return { ids, scores, readers, due, lease_left(stream, groups[group]), groups[group].consumers }
end
