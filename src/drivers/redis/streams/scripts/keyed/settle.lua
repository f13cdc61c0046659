-- Carries out actions in a keyed queue. From `ARGV[4]` on, each has: its name, its member of `leases`, a delay in
-- milliseconds, and the new fields as MessagePack, or nothing. Returns the results of `settle.lua`.
check_permissions()
local replaced, kept, dead = 0, 0, 0

local function changed(ticket, changes)
  local _, place, key, id = parts_of(ticket)
  local message = copy_at(place) or find(key, id) or {}
  message['windlass-id'], message['windlass-unsettled'] = nil, nil
  for name, value in pairs(cmsgpack.unpack(changes)[2]) do message[name] = value end
  return message
end

local function settle(action, member, delay, changes)
  if action == 'extend' then return redis.call('ZADD', leases, 'XX', 'CH', score_after(lease), member) end
  if action == 'remove' then return ack(member) end
  local ticket = ticket_of(member)
  if not redis.call('ZADD', leases, 'XX', 'INCR', 0, member) then return 0 end
  local tag, place, _, id = parts_of(ticket)
  local message = changes ~= '' and changed(ticket, changes)
  if action == 'dead-letter' then
    if not add(dead_letters, message) then return -1 end
    dead = dead + 1
    retire(ticket, true)
  elseif action == 'retry' and (limit > 1 or tag == '') then
    redis.call('ZADD', delayed, now + delay, cmsgpack.pack({ id, message }))
    replaced = replaced + 1
    has_news = true
    retire(ticket, true)
  else
    if message then redis.call('HSET', copies, place, cmsgpack.pack(message)) end
    redis.call('ZADD', delay == '0' and ready or timers, score_after(delay), ticket)
    if action == 'retry' then kept = kept + 1 end
    has_news = true
  end
  redis.call('ZREM', leases, member)
  return 1
end

local results = {}
for i = 4, #ARGV, 4 do
  local _, result = pcall(settle, unpack(ARGV, i, i + 3))
  results[#results + 1] = type(result) == 'table' and result.err or result
end
count_failures(replaced, kept, dead)
finish()
return results
