-- Tries each command of a consumer, with arguments that do no harm. Returns the ACL rule and the error of each
-- that fails. Redis checks the permission before it looks at the arguments.
local stream, trim_key, retries, delayed, _, _, expiring = unpack(KEYS)
local group = ARGV[1]
local failed = {}
for _, command in ipairs({
  { 'time' },
  { 'exists', stream },
  { 'get', trim_key },
  { 'set', trim_key, '', 'PX', 0 },
  { 'del', expiring },
  { 'xack', stream, group, '0-0' },
  { 'xadd', retries, 'NOMKSTREAM', '0-0', '', '' },
  { 'xclaim', stream, group, '', 'invalid', '0-0' },
  { 'xdel', retries, '0-0' },
  { 'xgroup', 'create', retries, group, 'invalid' },
  { 'xinfo', 'consumers', stream, '' },
  { 'xinfo', 'groups', stream },
  { 'xpending', stream, group, '+', '-', 1 },
  { 'xrange', stream, '+', '-' },
  { 'xread', 'STREAMS', stream, '$' },
  { 'xreadgroup', 'GROUP', group, '', 'STREAMS', stream, 'invalid' },
  { 'xtrim', retries, 'MINID', 0 },
  { 'zadd', delayed, 'XX', 0, '' },
  { 'zrangebyscore', delayed, 1, 0 },
  { 'zrem', delayed, '' },
}) do
  local name, reply = command[1], redis.pcall(unpack(command))
  if name == 'xgroup' or name == 'xinfo' then name = name .. '|' .. command[2] end
  if type(reply) == 'table' and reply.err then failed[#failed + 1] = { '+' .. name, reply.err } end
end
return failed
