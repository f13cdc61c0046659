-- Stores the number `ARGV[2]` in the field `ARGV[1]` of the queue, unless that exists. Returns the stored number.
if is_missing() then return nil end
if not call('HGET', KEYS[1], ARGV[1]) then call('HSET', KEYS[1], ARGV[1], ARGV[2]) end
return tonumber(call('HGET', KEYS[1], ARGV[1]))
