-- Moves tickets. An error does not undo the earlier commands of a script, so this first tries each kind without an effect.
local function check_permissions()
  allow_writes()
  redis.call('ZADD', ready, 'XX', 0, '')
  redis.call('ZREM', ready, '')
  redis.call('ZRANGEBYLEX', line, '+', '-')
  redis.call('XRANGE', stream, '+', '-')
  redis.call('HSET', copies, '', '')
  redis.call('HGET', copies, '')
  redis.call('HDEL', copies, '')
end

-- Returns a number as 14 digits. No clock decides the order, but after a loss of data the clock keeps the numbers unique.
local last_number
local function next_number()
  last_number = (last_number or tonumber(redis.call('GET', counter)) or micros) + 1
  return string.format('%07x%07x', math.floor(last_number / 0x10000000), last_number % 0x10000000)
end

local has_early = exists(early)
local has_news = false
local function make_ready(ticket)
  redis.call('ZADD', ready, score_after(0), ticket)
  has_news = true
end

-- The last step of a script that has moved tickets. Wakes idle sources.
local function finish()
  if last_number then redis.call('SET', counter, last_number) end
  if has_news and type(redis.pcall('XADD', signal, 'MAXLEN', 1, '*', ready, now)) == 'string' then
    redis.pcall('PEXPIRE', signal, 10000)
  end
end

-- Forgets a ticket that is in no sorted set any more, with its entry. If it had its turn, the next of its key gets that.
local function retire(ticket, had_turn)
  local tag, place, key, id = parts_of(ticket)
  remove(key, id)
  redis.call('HDEL', copies, place)
  if has_early then redis.call('ZREM', early, place) end
  if tag == '' then return end
  local left = tonumber(redis.call('ZADD', sizes, 'INCR', -1, tag))
  if left <= 0 then redis.call('ZREM', sizes, tag) end
  local successor = had_turn and left >= limit
    and redis.call('ZRANGEBYLEX', line, '[' .. tag .. '\0', '(' .. tag .. '\1', 'LIMIT', 0, 1)[1]
  if successor then
    redis.call('ZREM', line, successor)
    make_ready(successor)
  end
end

-- Acks the delivery with this member of `leases`. Returns 0 if it had ended before.
local function ack(member)
  if redis.call('ZREM', leases, member) == 0 then return 0 end
  retire(ticket_of(member), true)
  return 1
end

-- Makes the tickets ready whose lease or delay is over. They keep their turn.
local function reclaim()
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', leases, '-inf', micros, 'LIMIT', 0, 1000)) do
    local _, place, key, id = parts_of(ticket_of(member))
    local copy = copy_at(place) or find(key, id)
    if copy then
      copy['windlass-unsettled'] = (tonumber(copy['windlass-unsettled']) or 0) + 1
      redis.call('HSET', copies, place, cmsgpack.pack(copy))
    end
    redis.call('ZREM', leases, member)
    make_ready(ticket_of(member))
  end
  for _, ticket in ipairs(redis.call('ZRANGEBYSCORE', timers, '-inf', micros, 'LIMIT', 0, 1000)) do
    redis.call('ZREM', timers, ticket)
    make_ready(ticket)
  end
end
