-- Returns the fields of `KeyedCounts` in `browse.rs`, with up to `ARGV[4]` keys, or nil for a plain queue.
if not limit then return end
local busiest, found = {}, redis.call('ZRANGE', sizes, 0, ARGV[4] - 1, 'REV', 'WITHSCORES')
for i = 1, #found, 2 do busiest[#busiest + 1] = { string.sub(found[i], 2), found[i + 1] } end
local since = math.min(first_score(ready) or micros, first_score(timers) or micros, first_score(leases) or micros)

-- Looks among the first tickets of each set, because the server does nothing else meanwhile. A retry that is due, or in
-- flight again, has a copy with its attempt.
local retrying = false
for _, set in ipairs(limit == 1 and first_score(line) and { timers, leases, ready } or {}) do
  for _, member in ipairs(redis.call('ZRANGE', set, 0, 999)) do
    local tag, place = parts_of(set == leases and ticket_of(member) or member)
    local second = redis.call('ZRANGE', line, '[' .. tag .. '\0', '(' .. tag .. '\1', 'BYLEX', 'LIMIT', 0, 1)[1]
    local wait = second and now - string.match(select(4, parts_of(second)), '^%d+') or 0
    if wait > (retrying and retrying[2] or 0) and (set == timers or redis.call('HGET', copies, place)) then
      retrying = { string.sub(tag, 2), wait }
    end
  end
end
return { limit, busiest, since < micros and math.floor((micros - since) / 1000), retrying }
