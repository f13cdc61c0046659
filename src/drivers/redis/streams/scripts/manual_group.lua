-- Returns true if someone has added the default group to the stream of another program. `create_queue` also creates the
-- dead-letter queue. Its queues can lose that later, but by then its group has had a consumer, or it is keyed or empty.
local function is_handmade(dead_letter_key, keyed_key)
  local default = groups[DEFAULT_GROUP]
  if trim or not default or default.consumers > 0 or exists(dead_letter_key) or exists(keyed_key) then return false end
  return redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1] ~= nil
end
