-- Adds a deduplication key without a message, unless it exists. `ARGV` has the key and the end of its window. Returns the
-- stored end, or nil if the queue does not exist.
local stream, keys = unpack(KEYS)
if redis.call('EXISTS', stream) == 0 then return end

redis.call('ZADD', keys, 'NX', ARGV[2], ARGV[1])
redis.call('PEXPIRE', keys, string.format('%.0f', ARGV[2] - now))
return tonumber(redis.call('ZSCORE', keys, ARGV[1]))
