-- Publishes a message after a delay. `ARGV` has a unique text, the delay in milliseconds, and the fields of the
-- message. Returns nil if the queue does not exist. While the slot of a cluster moves, `KEYS` has only the sorted set.
local delayed, stream, signal = unpack(KEYS)
if stream and redis.call('EXISTS', stream) == 0 then return end
local message = {}
for i = 3, #ARGV, 2 do message[ARGV[i]] = ARGV[i + 1] end
local added = redis.call('ZADD', delayed, now + ARGV[2], cmsgpack.pack({ ARGV[1], message }))
expire_with_queue(stream, delayed)
if signal then announce(signal, delayed, now + ARGV[2]) end
return added
