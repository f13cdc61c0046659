-- Returns up to `ARGV[2]` entries after the entry `ARGV[1]`. Stops when they have `ARGV[3]` bytes.
local page, last, left, budget = {}, ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
while left > 0 and budget > 0 do
  local entries = redis.call('XRANGE', KEYS[1], '(' .. last, '+', 'COUNT', math.min(left, 16))
  if #entries == 0 then break end
  for _, entry in ipairs(entries) do
    for _, text in ipairs(entry[2]) do budget = budget - #text end
    page[#page + 1], last = entry, entry[1]
  end
  left = left - #entries
end
return page
