-- Starts each script. `KEYS[1]` is the hash `meta` of the queue. The other keys have the same prefix, such as
-- `bull:orders:`. A missing queue is reported as nil. `KEYS[2]` is the set `failed`, if the call is about its jobs.
-- The last key only keeps the script from running while a cluster moves the slot.
local KEYS = { unpack(KEYS, 1, #KEYS - 1) }
local call = redis.call
local prefix = KEYS[1]:sub(1, -5)

-- The time of the server, in milliseconds.
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- The score of a delayed job is its due time, followed by 12 bits for the order within that millisecond.
local TICK = 4096
local LAST_DUE = (now + 1) * TICK - 1

local function exists(key)
  return call('EXISTS', key) == 1
end

-- The failed jobs outlive a deleted queue.
local function is_missing()
  return call('EXISTS', unpack(KEYS)) == 0
end

-- Returns an empty table for anything that is no JSON object.
local function decode(text)
  local is_json, value = pcall(cjson.decode, text)
  return is_json and type(value) == 'table' and value or {}
end

-- A full server refuses only the first write of a script, and no deletion. After this one, a consumer can drain it.
local function ignore_memory_limit()
  call('DEL', prefix .. 'windlass:nothing')
end
