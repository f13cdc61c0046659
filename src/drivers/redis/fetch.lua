-- Reads up to `ARGV[3]` entries, and stops when they have `ARGV[4]` bytes. XREADGROUP limits only their number, so this
-- reads a few at a time. Returns each part as MessagePack, which costs both sides less than nested replies.
local left, budget = tonumber(ARGV[3]), tonumber(ARGV[4])
local parts, count = {}, 1
while left > 0 and budget > 0 do
  local read = redis.pcall('XREADGROUP', 'GROUP', group, ARGV[2], 'COUNT', count, 'STREAMS', stream, '>')
  if not read then break end
  if read.err then return read end
  local part = cmsgpack.pack(read[1][2])
  parts[#parts + 1] = part
  left, budget = left - count, budget - #part
  count = math.min(32, left, math.ceil(budget * count / #part))
end
return parts
