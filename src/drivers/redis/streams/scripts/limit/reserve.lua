-- Takes the steps of `Reservation::apply`, which explains them, and returns the fields of a `Grant`. A request without a
-- burst has no `burst_key`.
local slot_key, pause_key, interval_key, burst_key = unpack(KEYS)
local calls, interval, extra = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local refund_length, refund_end = tonumber(ARGV[4]), tonumber(ARGV[5])
local horizon = now + ARGV[6]
local last, paused_until, last_interval = read(slot_key), read(pause_key), read(interval_key)

-- A burst refills for longer than the key of the last slot lives, so it has a copy of that value.
local stored_spent = 0
local burst = burst_key and redis.call('GET', burst_key)
if burst then
  local count, copy = string.match(burst, '^(%d+) (%-?%d+)$')
  stored_spent = tonumber(count) or 0
  last = math.max(last, tonumber(copy) or 0)
end
last = math.min(last, horizon)

local may_refund = last <= now and (extra > 0 or last + interval <= refund_end)
local refund = may_refund and math.min(math.max(refund_end - now, 0), refund_length) or 0
local first = last + interval - refund
local refilled = math.max(math.min(math.floor((now - first) / interval), stored_spent), 0)
local spent = stored_spent - refilled
first = first + refilled * interval
if spent == 0 then first = math.max(now, first) end

local wanted = paused_until > now and 0 or calls
local at_once = math.max(math.min(wanted, extra - spent), 0)
local spaced = math.min(wanted - at_once, math.floor((horizon - first) / interval) + 1)
if at_once + spaced > 0 then write(interval_key, interval, interval) end
if at_once + spaced > 0 or refund > 0 then
  last = first + (spaced - 1) * interval
  stored_spent = spent + at_once
end
write(slot_key, last, interval)
if burst_key then write(burst_key, string.format('%.0f %.0f', stored_spent, last), (stored_spent + 1) * interval) end
return { now, first, spaced, at_once, paused_until, last_interval }
