-- Publishes a message unless its key is in use. `ARGV` has a unique text, the delay in milliseconds, the key, its window
-- in milliseconds, and the fields of the message. Returns `new` or `duplicate`, or nil if the queue does not exist.
local delayed, stream, signal, keys = unpack(KEYS)
local key, window = ARGV[3], tonumber(ARGV[4])
if redis.call('EXISTS', stream) == 0 then return end

if (tonumber(redis.call('ZSCORE', keys, key)) or 0) > now then
  -- `WAIT` covers the first message only if this connection has written something since.
  local left = redis.call('PTTL', keys)
  if left > 0 then redis.call('PEXPIRE', keys, left + 1) end
  return 'duplicate'
end

-- Lets the set end with its last key.
local function keep_for_window()
  if redis.call('PTTL', keys) < window then redis.call('PEXPIRE', keys, window) end
end

-- A script that fails is not undone. So each command that follows the message is tried before it, without an effect on
-- any key. The first write also fails if the memory is full, and no later one does.
redis.call('ZADD', keys, 'XX', 0, '')
local expired = redis.call('ZRANGEBYSCORE', keys, '-inf', now, 'LIMIT', 0, 16)
if expired[1] then redis.call('ZREM', keys, unpack(expired)) end
keep_for_window()

if ARGV[2] == '0' then
  redis.call('XADD', stream, '*', unpack(ARGV, 5))
else
  postpone(delayed, stream, signal, 5)
end
redis.call('ZADD', keys, now + window, key)
keep_for_window()
expire_with_queue(stream, keys)
return 'new'
