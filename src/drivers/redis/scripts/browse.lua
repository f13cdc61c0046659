-- Returns the last delivered entry of the stream, that of the retries, and messages that the next fetch would requeue:
-- up to `ARGV[4]` from each place. Changes nothing.
if not exists(stream) then return NO_STREAM end
local last, returning = { '0-0', '0-0' }, {}
for index, key in ipairs(lanes()) do
  local state = groups_of(key)[group]
  if state then
    last[index] = state.last
    for _, id in ipairs(expired(key, state, ARGV[4])) do
      local message = find(key, id, 1)
      if message then returning[#returning + 1] = { id, fields_of(message) } end
    end
  end
end
for _, key in ipairs({ delayed, own_delayed }) do
  for _, packed in ipairs(redis.call('ZRANGEBYSCORE', key, '-inf', now, 'LIMIT', 0, ARGV[4])) do
    local id, message = unpack(cmsgpack.unpack(packed))
    if key == own_delayed or group == DEFAULT_GROUP or not message.attempt then
      returning[#returning + 1] = { id, fields_of(message) }
    end
  end
end
return { last[1], last[2], returning }
