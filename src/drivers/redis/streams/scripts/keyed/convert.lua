-- Sets the limit of a queue to `ARGV[4]`, or makes it plain if that is 0. All entries are still in the stream, so this
-- drops the tickets, and lets the group read them again.
--
-- Returns `done`, `shared`, or `busy` while messages are in flight. Deliveries then pause for a moment, so that a later call
-- finds none.
if not exists(stream) then return NO_STREAM end
if is_claimed(stream) then return CLAIMED end
local wanted = tonumber(ARGV[4])
if wanted == (limit or 0) then return 'done' end
if wanted > 0 and not is_exclusive then return 'shared' end
check_permissions()

local function read_again(key)
  local oldest = redis.call('XPENDING', key, group, '-', '+', 1, HOLDER)[1]
  if not oldest then return end
  -- An early copy can be ahead of unread entries, which the group must not skip.
  local is_read = sortable(oldest[1]) <= sortable(groups_of(key)[group].last)
  local before = redis.call('XREVRANGE', key, '(' .. oldest[1], '-', 'COUNT', 1)[1]
  if is_read then redis.call('XGROUP', 'SETID', key, group, before and before[1] or 0) end
  redis.call('XGROUP', 'DELCONSUMER', key, group, HOLDER)
end

if limit then
  if redis.call('ZRANGEBYSCORE', leases, micros, '+inf', 'LIMIT', 0, 1)[1] then
    redis.call('SET', closing, 1, 'PX', 2000)
    return 'busy'
  end
  -- These two also fail for a missing permission before the group has moved. `KEYS[12]` is the memo of `dropped.lua`.
  redis.call('UNLINK', closing, KEYS[12])
  redis.call('XGROUP', 'DELCONSUMER', stream, group, '')
  for _, key in ipairs(lanes()) do read_again(key) end
  redis.call('UNLINK', limit_key, line, ready, timers, leases, sizes, early)
  survey()
end

if wanted == 0 then
  redis.call('UNLINK', copies, counter)
else
  limit = wanted
  redis.call('SET', limit_key, limit)
  -- Entries in flight hold their keys.
  for _, pending in ipairs(redis.call('XPENDING', stream, group, '-', groups[group].last, groups[group].pending)) do
    local entry = redis.call('XRANGE', stream, pending[1], pending[1])[1]
    if entry then admit('s', entry) end
  end
end
has_news = true
finish()
return 'done'
