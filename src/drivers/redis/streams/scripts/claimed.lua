-- Recognizes an exclusive queue: it has an owner, and its stream expires. If an operator deletes the stream, the owner
-- stays behind, and an ordinary queue that takes the name must not expire with it.
--
-- The last key of the script is that of the owner, unless it is the only key.
local CLAIMED = { err = 'CLAIMED the queue is exclusive' }
local owner_key, time_left = #KEYS > 1 and KEYS[#KEYS], nil

local function is_claimed(stream)
  if time_left == nil then
    time_left = owner_key and redis.call('EXISTS', owner_key) == 1 and redis.pcall('PTTL', stream)
  end
  -- A user without `+pttl` goes by the owner alone.
  return type(time_left) == 'table' or time_left and time_left >= 0
end

-- Lets a key that may be new end with its exclusive queue. Without the permission, the next renewal does that.
local function expire_with_queue(stream, key)
  if is_claimed(stream) and type(time_left) == 'number' then redis.pcall('PEXPIRE', key, time_left + 1) end
end
