-- Stores the first start of a schedule in a field of the queue. `ARGV` has its key, and the number that
-- `publishing/schedules.rs` describes. Returns the stored number.
if is_missing() then return nil end
local stored = tonumber(call('HGET', KEYS[1], ARGV[1]))
if stored and stored % 1000 == ARGV[2] % 1000 then return stored end
call('HSET', KEYS[1], ARGV[1], ARGV[2])
return tonumber(ARGV[2])
