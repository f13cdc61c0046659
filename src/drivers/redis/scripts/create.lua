-- Creates a queue and its dead-letter queue, `KEYS[3]`. Returns true if the stream turns out to be another program's.
local is_foreign = exists(stream) and not trim and not is_own
if is_foreign then redis.call('SET', trim_key, 'no') end
-- If `trim` is set, the sources have created their groups. A group that none of them reads would prevent trimming.
if is_foreign or not exists(stream) then redis.call('XGROUP', 'CREATE', stream, group, 0, 'MKSTREAM') end
if not groups_of(KEYS[3])[group] then redis.call('XGROUP', 'CREATE', KEYS[3], group, 0, 'MKSTREAM') end
return is_foreign
