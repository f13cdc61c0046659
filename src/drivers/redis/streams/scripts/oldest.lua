-- Returns the milliseconds for which the oldest ready message of the group has waited, or nil if there is none.
if not group_count then return NO_STREAM end
local oldest
local function note(time) oldest = math.min(oldest or now, tonumber(time)) end

-- The id of an entry starts with its time.
for _, key in ipairs(lanes()) do
  local state = groups_of(key)[group] or { last = '0-0' }
  local entry = redis.call('XRANGE', key, '(' .. state.last, '+', 'COUNT', 1)[1]
  if entry then note(string.match(entry[1], '^%d+')) end
end
for _, key in ipairs({ delayed, own_delayed }) do
  local due = redis.call('ZRANGEBYSCORE', key, '-inf', now, 'WITHSCORES', 'LIMIT', 0, 1)[2]
  if due then note(due) end
end
return oldest and now - oldest
