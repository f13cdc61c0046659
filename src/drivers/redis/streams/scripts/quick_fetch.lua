-- Fetches a backlog for the default group of an exclusive queue, without the cost of a sweep. Has the arguments and
-- the reply of `fetch.lua`. Returns nil if a sweep is due, the queue has other readers, keys or an owner now, or it is empty.
local stream, trim_key, retries, delayed, own_delayed, _, expiring = unpack(KEYS)
local obstacles = { trim_key, retries, own_delayed, KEYS[13], ARGV[7] ~= '1' and KEYS[#KEYS] or nil }
if redis.call('EXISTS', expiring) == 0 or redis.call('EXISTS', unpack(obstacles)) > 0 then return end
if redis.call('ZRANGEBYSCORE', delayed, '-inf', now, 'LIMIT', 0, 1)[1] then return end
local parts = read(stream, ARGV[1], ARGV[2])
if #parts > 0 then return { true, is_full(), parts, {}, false, false } end
