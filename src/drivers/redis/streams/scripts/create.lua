-- Creates a queue and its dead-letter queue, `KEYS[3]`. Returns true if the stream turns out to be another program's.

if is_claimed(stream) then return CLAIMED end

-- `DEL` on the stream of a keyed queue leaves these keys behind. `KEYS[4]` has the limit.
if not exists(stream) and exists(KEYS[4]) then redis.call('UNLINK', unpack(KEYS, 4, #KEYS - 1)) end

-- Clients of `XREAD` leave no trace, so only a stream that this script creates is known to have no other readers.
local is_foreign = exists(stream) and not trim and (not is_own or is_handmade(KEYS[3], KEYS[4]))
if is_foreign then redis.call('SET', trim_key, 'no') end
-- If the sources have created their own groups, one that none of them reads would prevent trimming.
if not groups[group] and (is_foreign or not next(groups)) then
  redis.call('XGROUP', 'CREATE', stream, group, 0, 'MKSTREAM')
end
if not groups_of(KEYS[3])[group] then redis.call('XGROUP', 'CREATE', KEYS[3], group, 0, 'MKSTREAM') end
return is_foreign
