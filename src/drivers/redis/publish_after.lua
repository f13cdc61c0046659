-- Publishes a message after a delay. `ARGV` has the group, a unique text, the delay in milliseconds, and the fields of
-- the message. Returns nil if the queue does not exist.
if redis.call('EXISTS', stream) == 0 then return end
local message = {}
for i = 4, #ARGV, 2 do message[ARGV[i]] = ARGV[i + 1] end
add_later(ARGV[2], message, ARGV[3])
return 1
