-- Returns a page of a sorted set with delayed messages. From `ARGV[4]` on: `d` for those of all groups or `o` for those of
-- this one, 1 for those that are due, the score at which to start, the number of members to skip there, and the limits for
-- the number and the bytes.
--
-- Each message has its score, its hash, its id and its fields. The start and the skip of the next page follow, if it may exist.
local key, is_due = ARGV[4] == 'd' and delayed or own_delayed, ARGV[5] == '1'
local start, skip, left, budget = ARGV[6], tonumber(ARGV[7]), tonumber(ARGV[8]), tonumber(ARGV[9])
if not is_due and (start == '-inf' or tonumber(start) <= now) then start, skip = tostring(now + 1), 0 end
local page = {}
while left > 0 and budget > 0 do
  local members = redis.call('ZRANGEBYSCORE', key, start, is_due and now or '+inf', 'WITHSCORES', 'LIMIT', skip, math.min(left, 16))
  if #members == 0 then return { page, false, 0 } end
  for i = 1, #members, 2 do
    local packed, score = members[i], members[i + 1]
    local id, message = unpack(cmsgpack.unpack(packed))
    -- The other ones are retries from the time when the default group was alone.
    if key == own_delayed or group == DEFAULT_GROUP or not message.attempt then
      page[#page + 1] = { score, redis.sha1hex(packed), id, fields_of(message) }
    end
    start, skip = score, score == start and skip + 1 or 1
    left, budget = left - 1, budget - #packed
  end
end
return { page, start, skip }
