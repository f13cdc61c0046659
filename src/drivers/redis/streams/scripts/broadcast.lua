-- Adds an entry with the fields in `ARGV` to the stream of each live subscriber. Returns a text.
--
-- In a cluster, these streams have the slot of `KEYS[1]`. While it moves, EXISTS fails unless both of its keys are here.
-- It also fails for a forbidden key. So either all subscribers get the entry, or none.
local streams = redis.call('ZRANGEBYSCORE', KEYS[1], now, '+inf')
for _, stream in ipairs(streams) do redis.call('EXISTS', KEYS[1], stream) end
for _, stream in ipairs(streams) do redis.call('XADD', stream, 'NOMKSTREAM', '*', unpack(ARGV)) end
return 'OK'
