-- The start of a fetch. Restores dropped entries, requeues messages whose delay or lease is over, and trims
-- the stream. `ARGV[4]` and `ARGV[5]` are the limits of the fetch, and `ARGV[7]` is 1 for the owner of an exclusive queue.
if not groups[group] then return NO_STREAM end
if ARGV[7] ~= '1' and is_claimed(stream) then return CLAIMED end
allow_writes()
if not trim and not is_exclusive then record_owner() end

local function deliver_due(key, packed)
  local message = cmsgpack.unpack(packed)[2]
  if not message.attempt then
    add(stream, message)
  elseif key == own_delayed or group == DEFAULT_GROUP then
    requeue(message)
  else
    -- A retry from the time when the default group was alone.
    redis.call('ZADD', default_delayed, now, packed)
    announce(signal, default_delayed, now)
  end
  redis.call('ZREM', key, packed)
end

-- Moves pages of due messages, until they are enough for this fetch in number or in size. Returns true if there were any.
local function move_due(key)
  local moved, bytes = 0, 0
  repeat
    local due = redis.call('ZRANGEBYSCORE', key, '-inf', now, 'LIMIT', 0, 100)
    -- Fails before the first copy if the user may not remove the original.
    if #due > 0 then redis.call('ZREM', key, '') end
    for _, packed in ipairs(due) do
      deliver_due(key, packed)
      moved, bytes = moved + 1, bytes + #packed
    end
  until #due < 100 or moved >= tonumber(ARGV[4]) or bytes >= tonumber(ARGV[5])
  return moved > 0
end

-- A keyed queue admits its delayed messages itself, among the unread entries.
local is_keyed = exists(limit_key)
local had_due = not is_keyed and move_due(delayed)
had_due = move_due(own_delayed) or had_due

-- Without `+pexpire`, its sender could not let the signal expire.
if had_due and redis.call('EXISTS', delayed, own_delayed, default_delayed) == 0 then redis.pcall('DEL', signal) end

-- Deletes the entries before the first one that a group has not acked.
local function trim_acked()
  local first
  local function keep(entry)
    if entry and (not first or sortable(entry[1]) < sortable(first)) then first = entry[1] end
  end
  for name, state in pairs(groups) do
    keep(redis.call('XPENDING', stream, name, '-', '+', 1)[1])
    keep(redis.call('XRANGE', stream, '(' .. state.last, '+', 'COUNT', 1)[1])
  end
  redis.call('XTRIM', stream, first and 'MINID' or 'MAXLEN', first or 0)
end

-- XPENDING walks through all unsettled deliveries. So one consumer calls it for its group, once a second.
local sweeps = redis.call('SET', expiring, 1, 'NX', 'PX', 1000)
if not is_keyed and (sweeps or groups[group].consumers == 0) then attempt(inspect) end
if sweeps then
  for _, key in ipairs(lanes()) do
    local ids = expired(key, (key == stream and groups or groups_of(key))[group], 100)
    for _, id in ipairs(ids) do
      local message = find(key, id, 1)
      if message then requeue(message) end
      remove(key, id)
    end
    count_failures(#ids, 0, 0)
    if #ids > 0 and key == stream and not is_exclusive then
      -- These entries stay in the stream, so only this record shows `settle.lua` that they have a copy.
      local record = ' ' .. table.concat(ids, ' ') .. (redis.call('GET', expired_key) or ' ')
      redis.call('SET', expired_key, string.sub(record, 1, 16384), 'PX', lease)
    end
    -- There may be more, so the next fetch searches again.
    if #ids >= 100 then redis.call('DEL', expiring) end
  end
end

-- Trims at each sweep, and before the source becomes idle. A missing permission must not stop the receiving. The checks of
-- the source report it.
local function tidy()
  if trim == 'yes' then pcall(trim_acked) end
end
if sweeps then tidy() end
