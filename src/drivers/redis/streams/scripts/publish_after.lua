-- Publishes a message after a delay. `ARGV` has a unique text, the delay in milliseconds, and the fields of the
-- message. Returns nil if the queue does not exist. While the slot of a cluster moves, `KEYS` has only the sorted set.
local delayed, stream, signal = unpack(KEYS)
if stream and redis.call('EXISTS', stream) == 0 then return end
return postpone(delayed, stream, signal, 3)
