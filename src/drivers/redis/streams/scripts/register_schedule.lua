-- Stores the first start of a schedule among the deduplication keys. `ARGV` has its key, and the number that
-- `publishing/schedules.rs` describes. Returns the stored number, or nil if the queue does not exist.
local stream, keys = unpack(KEYS)
if redis.call('EXISTS', stream) == 0 then return end

local stored = tonumber(redis.call('ZSCORE', keys, ARGV[1]))
if stored and stored % 1000 == ARGV[2] % 1000 then return stored end
redis.call('ZADD', keys, ARGV[2], ARGV[1])
redis.call('PEXPIRE', keys, string.format('%.0f', ARGV[2] - now))
return tonumber(ARGV[2])
