-- Carries out actions. From `ARGV[4]` on, each has: its name, 1 for an entry of the retries, the entry, a delay in
-- milliseconds, the new fields, a copy of the delivery, and 1 if the source is sure that it still holds the delivery. The
-- fields and the copy are MessagePack, or empty.
--
-- Returns for each action 1 for success, 2 for success with an orphan, 0 if the delivery or its entry is gone, -1 if the
-- dead-letter queue does not exist, or the text of an error.
allow_writes()
local has_group = { [stream] = groups[group], [retries] = exists(retries) }
local returned, dead = 0, 0

-- Adds the next delivery of a message. Returns false if its stream does not exist.
local function forward(action, id, delay, message)
  if action == 'dead-letter' and dead_letters ~= stream then
    if is_claimed(stream) then create(dead_letters, DEFAULT_GROUP) end
    return add(dead_letters, message)
  end
  if delay == '0' then return requeue(message) end
  local key = is_exclusive and group == DEFAULT_GROUP and delayed or own_delayed
  redis.call('ZADD', key, now + delay, cmsgpack.pack({ id, message }))
  expire_with_queue(stream, key)
  announce(signal, key, now + delay)
  return true
end

-- Returns true if another program has ended a delivery, as `XGROUP DELCONSUMER` does. The group would never receive
-- that entry again.
local function is_orphan(key, id, is_held)
  local state = (key == stream and groups or groups_of(key))[group]
  if sortable(id) > sortable(state.last) then return false end
  -- Here, windlass deletes the entry of each delivery that it ends.
  if key == retries or is_exclusive and not trim then return find(key, id) ~= nil end
  if not is_held or is_exclusive and not find(key, id) then return false end
  return not string.find(redis.call('GET', expired_key) or '', ' ' .. id .. ' ', 1, true)
end

local function settle(action, is_retry, id, delay, changes, copy, is_held)
  local key = is_retry == '1' and retries or stream
  -- The source creates the group again, and repeats the action.
  if key == stream and group_count and not groups[group] and copy == '' then return NO_STREAM end
  local pending = has_group[key] and redis.call('XPENDING', key, group, id, id, 1)[1]
  local is_parked = not pending and copy ~= '' and redis.call('ZADD', own_delayed, 'XX', 'INCR', 0, copy)
  local is_lost = has_group[key] and not pending and not is_parked and copy ~= '' and is_orphan(key, id, is_held == '1')
  local is_ours, success = is_lost or pending and pending[2] == consumer, is_lost and 2 or 1
  local stored = is_ours and find(key, id)
  if not (stored or is_ours and copy ~= '' or is_parked) then return 0 end

  if action == 'extend' and stored then
    redis.call('XCLAIM', key, group, consumer, 0, id, 'FORCE', 'JUSTID')
    return success
  elseif action == 'extend' then
    -- A trimmed entry cannot be claimed. So its copy is parked as a delayed message until the lease ends.
    redis.call('ZADD', own_delayed, now + lease, copy)
    expire_with_queue(stream, own_delayed)
    remove(key, id)
    return success
  elseif action ~= 'remove' then
    local message = stored or {}
    if changes ~= '' then
      message['windlass-id'], message['windlass-unsettled'] = nil, nil
      for name, value in pairs(cmsgpack.unpack(changes)[2]) do message[name] = value end
    end
    if not forward(action, id, delay, message) then return -1 end
    if action == 'dead-letter' then dead = dead + 1 else returned = returned + 1 end
  end
  if is_parked then redis.call('ZREM', own_delayed, copy) else remove(key, id) end
  return success
end

local results = {}
for i = 4, #ARGV, 7 do
  local _, result = pcall(settle, unpack(ARGV, i, i + 6))
  results[#results + 1] = type(result) == 'table' and result.err or result
end
count_failures(returned, 0, dead)
return results
