-- Reads, extends or ends the pause in `KEYS[1]`, as `ARGV[1]` says. `ARGV[2]` is the length of an extension. Returns the time
-- until the pause ends.
if ARGV[1] == 'end' then redis.call('DEL', KEYS[1]) end
local left = read(KEYS[1]) - now
if ARGV[1] == 'extend' and left < tonumber(ARGV[2]) then
  left = tonumber(ARGV[2])
  write(KEYS[1], now + left, left)
end
return left
