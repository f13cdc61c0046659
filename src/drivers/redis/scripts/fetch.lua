-- Reads both streams, and starts with the retries if `ARGV[6]` is 1. Returns `is_exclusive`, true if `quick_fetch.lua`
-- is worth trying next, the parts from the stream, and the parts from the retries.
local second = lanes()[2]
local early = ARGV[6] == '1' and read(second, group, consumer)
local is_quiet = not (trim or second or had_due)
return { is_exclusive, is_quiet, read(stream, group, consumer), early or read(second, group, consumer) }
