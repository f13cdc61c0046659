-- Returns a page of pending entries, of the retries if `ARGV[4]` is 1. From `ARGV[5]` on: the entry after which to start, and
-- the limits for the number and the bytes. Also returns the position for the next page.
if not group_count then return NO_STREAM end
local key, budget = ARGV[4] == '1' and retries or stream, tonumber(ARGV[7])
local page, position = {}, false
for _, pending in ipairs(groups_of(key)[group] and redis.call('XPENDING', key, group, '(' .. ARGV[5], '+', ARGV[6]) or {}) do
  position = pending[1]
  -- Another program may keep a message for any time. An entry that it has released has no consumer.
  local has_lease = pending[2] == '' or pending[2] == prefix .. lease_of(pending[2])
  local has_ended = has_lease and lease_left_of(pending) <= 0
  local entry = not has_ended and redis.call('XRANGE', key, position, position)[1]
  page[#page + 1] = entry or nil
  for _, text in ipairs(entry and entry[2] or {}) do budget = budget - #text end
  if budget <= 0 then break end
end
return { position, page }
