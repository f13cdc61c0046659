-- Returns the id, the pattern, the time zone, the interval and the number of runs of the first 1,000 schedulers.
local schedulers = {}
for index, id in ipairs(call('ZRANGE', prefix .. 'repeat', 0, 999)) do
  schedulers[index] = { id, unpack(call('HMGET', prefix .. 'repeat:' .. id, 'pattern', 'tz', 'every', 'ic')) }
end
return schedulers
