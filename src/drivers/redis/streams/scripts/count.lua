-- Counts up to `ARGV[2]` entries after the entry `ARGV[1]`. Returns their number and the last one.
local entries = redis.call('XRANGE', KEYS[1], '(' .. ARGV[1], '+', 'COUNT', ARGV[2])
return { #entries, #entries > 0 and entries[#entries][1] or ARGV[1] }
