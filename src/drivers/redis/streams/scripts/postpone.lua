-- Adds a new message to the sorted set `delayed`. `ARGV` starts with a unique text and the delay in milliseconds, and
-- has the fields of the message from the index `first` on.
local function postpone(delayed, stream, signal, first)
  local message = {}
  for i = first, #ARGV, 2 do message[ARGV[i]] = ARGV[i + 1] end
  -- Members with the same score are sorted by their bytes. The microseconds keep them in the order of their publishes.
  local unique = string.format('%010d%06d', time[1], time[2]) .. ARGV[1]
  local added = redis.call('ZADD', delayed, now + ARGV[2], cmsgpack.pack({ unique, message }))
  expire_with_queue(stream, delayed)
  if signal then announce(signal, delayed, now + ARGV[2]) end
  return added
end
