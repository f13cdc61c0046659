-- Moves messages back to their queue when their delay or their lease is over. `ARGV[2]` is the consumer.
if redis.call('EXISTS', stream) == 0 then return redis.error_reply('NOGROUP no such stream') end
allow_writes()
for _, packed in ipairs(redis.call('ZRANGEBYSCORE', delayed, '-inf', now, 'LIMIT', 0, 100)) do
  add(stream, cmsgpack.unpack(packed)[2])
  redis.call('ZREM', delayed, packed)
end
-- XPENDING walks through all unsettled deliveries. So one consumer calls it for all, once a second.
if redis.call('SET', expiring, 1, 'NX', 'PX', 1000) then
  for _, consumer in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    -- The name of a consumer is its lease. Other programs may use other names.
    local name = consumer[2]
    local lease = tonumber(name) or ARGV[2]
    local expired = redis.call('XPENDING', stream, group, 'IDLE', lease, '-', '+', 100, name)
    for _, delivery in ipairs(expired) do
      local message = find(delivery[1])
      if message then
        message.unsettled = (tonumber(message.unsettled) or 0) + 1
        add(stream, message)
      end
      remove(delivery[1])
    end
    -- There may be more, so the next fetch searches again.
    if #expired == 100 then redis.call('DEL', expiring) end
  end
end
