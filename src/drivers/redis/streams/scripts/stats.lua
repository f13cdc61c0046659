-- Returns the numbers of ready, delayed and in-flight messages of the group. If the unread entries of the stream must
-- still be counted, also returns the last delivered entry, and the server's estimate of their number.
if not group_count then return NO_STREAM end
local state = groups[group] or { pending = 0, last = '0-0' }
local returned = redis.call('XLEN', retries)
local retried = (returned > 0 and groups_of(retries)[group] or { pending = 0 }).pending
local ready, waiting, in_flight = returned - retried, 0, state.pending + retried

-- Without a consumer, nothing moves due messages to the stream.
for _, key in ipairs({ delayed, own_delayed }) do
  local due = redis.call('ZCOUNT', key, '-inf', now)
  ready, waiting = ready + due, waiting + redis.call('ZCARD', key) - due
end

-- All admitted entries of a keyed queue are pending. `keyed/state.lua` describes these sets.
if in_flight > 0 and group == DEFAULT_GROUP then
  local micros = now * 1000 + 999
  local later = redis.call('ZCOUNT', limit_key .. '.timers', micros + 1, '+inf')
  local idle = redis.call('ZCARD', limit_key .. '.line') + redis.call('ZCARD', limit_key .. '.ready')
    + redis.call('ZCOUNT', limit_key .. '.timers', '-inf', micros) + redis.call('ZCOUNT', limit_key .. '.leases', '-inf', micros)
  ready, waiting, in_flight = ready + idle, waiting + later, math.max(0, in_flight - idle - later)
end

local length = redis.call('XLEN', stream)
if is_exclusive and not trim then
  return { ready + math.max(0, length - state.pending), waiting, in_flight, false, false }
elseif not redis.call('XRANGE', stream, '-', state.last, 'COUNT', 1)[1] then
  return { ready + length, waiting, in_flight, false, false }
end
return { ready, waiting, in_flight, state.last, state.lag and state.lag > 0 and state.lag < length and state.lag or false }
