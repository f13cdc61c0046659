-- Tries each command of a consumer without arguments that could change data. Returns the ACL rule and the error of
-- each that fails. A script that fails halfway is not undone, so a missing rule must show before the first job moves.
local found = redis.pcall('EXISTS', unpack(KEYS))
if found == 0 then return nil end
if type(found) == 'table' then return { { '+exists', found.err } } end
local present = redis.call('EXISTS', KEYS[1]) == 1 and KEYS[1] or KEYS[2]
local key, failed = KEYS[1]:sub(1, -5) .. 'windlass:nothing', {}
local commands = 'TIME, DEL #, GET #, SET # 0 PX 0, INCR !, INCRBY # x, PEXPIRE # 1, PTTL #, HDEL # x, ' ..
  'HGET # x, HINCRBY # x x, HMGET # x, HSET # x x x, LLEN #, LPUSH ! x, LRANGE # 0 0, LREM # 1 x, RPOPLPUSH # #, ' ..
  'RPUSH ! x, SADD ! x, SREM # x, XADD # NOMKSTREAM * x x, XREVRANGE # + -, ZADD # XX 0 x, ZCARD #, ZCOUNT # 0 0, ' ..
  'ZPOPMIN #, ZRANGE # 0 0, ZRANGEBYSCORE # 0 0, ZREM # x, ZSCORE # x'
for command in commands:gmatch('[^,]+') do
  local words = {}
  -- `#` is a key that does not exist, and `!` is one of the wrong type.
  for word in command:gmatch('%S+') do words[#words + 1] = word == '#' and key or word == '!' and present or word end
  local reply = redis.pcall(unpack(words))
  if type(reply) == 'table' and reply.err then failed[#failed + 1] = { '+' .. words[1]:lower(), reply.err } end
end
return failed
