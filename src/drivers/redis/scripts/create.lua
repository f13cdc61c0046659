-- Creates a queue and its dead-letter queue, `KEYS[3]`. Returns true if the stream turns out to be another program's.

if is_claimed(stream) then return CLAIMED end

-- A publisher that starts first creates the stream. Then it has no group, and entries of the standard format.
local function is_unclaimed()
  if next(groups) then return false end
  local entry = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  for i = 1, entry and #entry[2] or 0, 2 do
    if entry[2][i] == 'body' then return true end
  end
  return not entry
end

local is_foreign = exists(stream) and not trim and not is_own and not is_unclaimed()
if is_foreign then redis.call('SET', trim_key, 'no') end
-- If the sources have created their own groups, one that none of them reads would prevent trimming.
if is_foreign or not next(groups) then redis.call('XGROUP', 'CREATE', stream, group, 0, 'MKSTREAM') end
if not groups_of(KEYS[3])[group] then redis.call('XGROUP', 'CREATE', KEYS[3], group, 0, 'MKSTREAM') end
return is_foreign
