-- Reads both streams, and starts with the retries if `ARGV[6]` is 1. Returns `is_exclusive`, true if `quick_fetch.lua`
-- is worth trying next, the parts from the stream, the parts from the retries, the forecast if there are no parts, and
-- the report of `dropped.lua`. Returns nil for a keyed queue.
if is_keyed then return end
local second = lanes()[2]
local early = ARGV[6] == '1' and read(second, group, consumer)
local new = read(stream, group, consumer)
local returned = early or read(second, group, consumer)
local dropped = report_dropped()
if #new + #returned > 0 then
  return { is_exclusive, is_full() and not (trim or second or had_due), new, returned, false, dropped }
end
-- The next fetch can be minutes away.
if not sweeps then tidy() end
return { is_exclusive, false, {}, {}, forecast(second), dropped }
