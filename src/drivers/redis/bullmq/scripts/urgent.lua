-- Lets urgent jobs overtake plain ones. Such a job has the priority of its message, negated, in the field `priority`.
--
-- Each BullMQ worker empties the list of waiting jobs before it looks at the set `prioritized`, so urgent jobs stand
-- at the front of that list, in their order. An insertion there passes all that are more urgent, so the front is short.
-- The surplus waits in `prioritized`, where its scores are negative. Of two equal jobs, the one in the list is the older.
local FRONT = 100

-- Returns the priority of a job in the list, where only an urgent one counts.
local function rank_of(queue, id)
  local fields = id and redis.pcall('HMGET', queue.prefix .. id, 'priority') or {}
  return math.min(tonumber(fields[1]) or 0, 0)
end

-- Returns the id of the waiting job at this position, counted from 1.
local function waiting_at(queue, position)
  return call('LRANGE', queue.ready, -position, -position)[1]
end

-- Returns the ids at the front of the list whose rank is below `rank`. Requeued jobs can make the front longer.
local function more_urgent_than(queue, rank)
  local ids = {}
  while #ids < 10 * FRONT do
    local id = waiting_at(queue, #ids + 1)
    if rank_of(queue, id) >= rank then break end
    ids[#ids + 1] = id
  end
  return ids
end

-- Puts a job into the list, before the first one that has at least this rank.
local function insert(queue, id, rank)
  local ahead = more_urgent_than(queue, rank)
  -- A script that fails is not undone, so this shows that the user may push before any job leaves the list.
  call('RPUSH', queue.ready, id)
  for _, other in ipairs(ahead) do call('LREM', queue.ready, -1, other) end
  for index = #ahead, 1, -1 do call('RPUSH', queue.ready, ahead[index]) end
end

-- Returns true if a new job can join the front, without overtaking one of the surplus that is as urgent.
local function has_room(queue, priority)
  return call('ZCOUNT', queue.prefix .. 'prioritized', '-inf', (priority + 1) * LEVEL - 1) == 0
    and rank_of(queue, waiting_at(queue, FRONT)) == 0
end

-- Returns the rank of a job with this score in `prioritized`.
local function rank_at(score)
  return math.min(math.floor((tonumber(score) or 0) / LEVEL), 0)
end

local place_as_usual = place
function place(queue, id, priority, goes_first)
  if priority <= 0 and goes_first then return insert(queue, id, priority) end
  if priority < 0 and has_room(queue, priority) then return insert(queue, id, priority + 1) end
  place_as_usual(queue, id, priority, goes_first)
end
