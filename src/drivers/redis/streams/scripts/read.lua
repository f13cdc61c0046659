-- Reads up to `ARGV[4]` entries in all, and stops when they have `ARGV[5]` bytes.
local left, budget = tonumber(ARGV[4]), tonumber(ARGV[5])
-- Entries of the stream with this size or more are left to `read_without_script` in `receiver.rs`. Optional.
local direct_size = tonumber(ARGV[8]) or math.huge

local function is_full() return left <= 0 or budget <= 0 end

-- XREADGROUP limits only the number of entries, so this reads a few at a time. Each part is MessagePack, which costs
-- both sides less than nested replies.
local function read(key, group, consumer)
  local parts, count = {}, 1
  while key and not is_full() do
    -- A host can limit the pending entries. An error would strand those that this script has read for a whole lease, so
    -- only the first read raises one. If the refusal lasts, the next fetch reports it.
    local call = left < tonumber(ARGV[4]) and redis.pcall or redis.call
    local reply = call('XREADGROUP', 'GROUP', group, consumer, 'COUNT', count, 'STREAMS', key, '>')
    if not reply or reply.err then break end
    local entries = reply[1][2]
    local part = cmsgpack.pack(entries)
    parts[#parts + 1] = part
    left, budget = left - #entries, budget - #part
    if key == KEYS[1] and #part >= direct_size * #entries then left = 0 end
    count = math.min(32, left, math.ceil(budget * #entries / #part))
  end
  return parts
end
