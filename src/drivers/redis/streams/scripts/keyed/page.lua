-- Returns a page of tickets. From `ARGV[4]` on: the part, the position after which to start or nothing, and the limits for
-- the number and the bytes. Returns the position for the next page, and the ticket, the end of the delay and the entry of
-- each message.
local part, start, budget = ARGV[4], ARGV[5], tonumber(ARGV[7])
local is_leased = part == 'expired' or part == 'in-flight'
local found, step
if part == 'line' then
  found, step = redis.call('ZRANGE', line, '(' .. start, '+', 'BYLEX', 'LIMIT', 0, ARGV[6]), 1
else
  local key = part == 'ready' and ready or is_leased and leases or timers
  local low = start ~= '' and '(' .. start or (part == 'delayed' or part == 'in-flight') and micros + 1 or '-inf'
  local high = (part == 'due' or part == 'expired') and micros or '+inf'
  found, step = redis.call('ZRANGEBYSCORE', key, low, high, 'WITHSCORES', 'LIMIT', 0, ARGV[6]), 2
end
local page, position = {}, false
for i = 1, #found, step do
  local ticket = is_leased and ticket_of(found[i]) or found[i]
  local entry = load(ticket)
  position = found[i + step - 1]
  if entry then
    page[#page + 1] = { ticket, part == 'delayed' and math.floor(position / 1000), entry[1], entry[2] }
    for _, text in ipairs(entry[2]) do budget = budget - #text end
  end
  if budget <= 0 then break end
end
return { position, page }
