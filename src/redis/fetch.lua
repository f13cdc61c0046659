-- Reads up to `ARGV[3]` entries, and stops when they have `ARGV[4]` bytes. XREADGROUP limits only their number, so this
-- reads a few at a time.
local max, budget = tonumber(ARGV[3]), tonumber(ARGV[4])
local entries, step = {}, 1
while #entries < max and budget > 0 do
  local count, bytes = math.min(step, max - #entries), 0
  local read = redis.pcall('XREADGROUP', 'GROUP', group, ARGV[2], 'COUNT', count, 'STREAMS', stream, '>')
  if not read then break end
  if read.err then return read end
  for _, entry in ipairs(read[1][2]) do
    entries[#entries + 1] = entry
    for _, text in ipairs(entry[2]) do bytes = bytes + #text end
  end
  budget = budget - bytes
  step = math.min(16, math.ceil(budget * count / math.max(bytes, 1)))
end
return entries
