-- Carries out actions. `ARGV` has the group, the consumer, and for each action: its name, the delivery, a delay in
-- milliseconds, and the new body, properties and attempt. Returns 1 for success, 0 if the delivery had ended before,
-- and -1 if the dead-letter queue does not exist.
allow_writes()
local results = {}
for i = 3, #ARGV, 6 do
  local action, id, delay, body, properties, attempt = unpack(ARGV, i, i + 5)
  local message, result = find(id), 1
  if not message then
    result = 0
  elseif action == 'extend' then
    redis.call('XCLAIM', stream, group, ARGV[2], 0, id, 'JUSTID')
  elseif action == 'remove' then
    remove(id)
  else
    if action ~= 'requeue' then
      message.body, message.properties, message.attempt, message.unsettled = body, properties, attempt, 0
    end
    if delay ~= '0' then
      add_later(id, message, delay)
    elseif not add(action == 'dead-letter' and dead_letters or stream, message) then
      result = -1
    end
    if result == 1 then remove(id) end
  end
  results[#results + 1] = result
end
return results
