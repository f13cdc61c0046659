-- Returns the fields of `Counted` in `keyed/browse.rs`, with up to `ARGV[4]` keys, or nil for a plain queue.
if not limit then return end
local busiest, found = {}, redis.call('ZRANGE', sizes, 0, ARGV[4] - 1, 'REV', 'WITHSCORES')
for i = 1, #found, 2 do busiest[#busiest + 1] = { string.sub(found[i], 2), found[i + 1] } end
local since = math.min(first_score(ready) or micros, first_score(timers) or micros, first_score(leases) or micros)
return { limit, busiest, since < micros and math.floor((micros - since) / 1000) }
