-- Deletes the waiting messages with the tickets from `ARGV[5]` on, or ends their delays if `ARGV[4]` is 1. Returns the number
-- of changed messages.
if not limit then return 0 end
check_permissions()
reclaim()

local function run_now(ticket)
  local count = redis.call('ZREM', timers, ticket)
  if count > 0 then make_ready(ticket) end
  return count
end

local function delete(ticket)
  local turns = redis.call('ZREM', ready, ticket) + redis.call('ZREM', timers, ticket)
  local count = turns + redis.call('ZREM', line, ticket)
  if count > 0 then retire(ticket, turns > 0) end
  return count
end

local changed = 0
for i = 5, #ARGV do changed = changed + (ARGV[4] == '1' and run_now or delete)(ARGV[i]) end
finish()
return changed
