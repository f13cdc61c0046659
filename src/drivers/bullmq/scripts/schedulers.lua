-- Returns the id, the pattern, the time zone and the interval of the first 1,000 schedulers.
local schedulers = {}
for index, id in ipairs(call('ZRANGE', prefix .. 'repeat', 0, 999)) do
  schedulers[index] = { id, unpack(call('HMGET', prefix .. 'repeat:' .. id, 'pattern', 'tz', 'every')) }
end
return schedulers
