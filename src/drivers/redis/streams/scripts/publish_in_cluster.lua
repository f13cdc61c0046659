-- Publishes a message in a cluster. Returns a text, or nil if the queue does not exist. `ARGV` has the key of a record,
-- 1 if that key is new, a unique text, and the fields of the message.
--
-- The call is repeated for 5 s after a lost connection. So the record keeps the unique text for 10 s.
--
-- The record is not in `KEYS`, because a call with two keys fails while their slot moves. Then it may be out of reach,
-- and the message is published without it.
local record, is_new, unique = ARGV[1], ARGV[2] == '1', ARGV[3]
local found = redis.pcall('GET', record)
local is_usable = type(found) ~= 'table'
if not is_usable and (string.find(found.err, 'permission') or string.find(found.err, 'user executing')) then
  -- Only `call` raises an error in the form that each version of the server expects.
  return redis.call('GET', record)
end
if found ~= unique and not redis.call('XADD', KEYS[1], 'NOMKSTREAM', '*', unpack(ARGV, 4)) then return end
-- A key that is not new can still be on the old server of the slot, and a second one would stop the move.
if is_usable and (found or is_new) then redis.call('SET', record, unique, 'PX', 10000) end
return unique
