-- Returns the milliseconds since the oldest pending entry was added, and the sign of a consumer: `present`, `silent` or
-- `unknown`. A consumer that has messages reads or renews them within its lease. If the group does not exist, also
-- returns the other groups. Last, returns true for a keyed queue.
local oldest, presence = false, 'silent'
for _, key in ipairs(lanes()) do
  local state = groups_of(key)[group]
  local first = state and state.pending > 0 and redis.call('XPENDING', key, group, '-', '+', 1)[1]
  if first then oldest = math.max(oldest or 0, now - string.match(first[1], '^%d+')) end
  local is_listed = state and state.consumers <= MOST_NAMES
  if state and not is_listed and presence == 'silent' then presence = 'unknown' end
  for _, info in ipairs(is_listed and redis.call('XINFO', 'CONSUMERS', key, group) or {}) do
    local name, pending, idle = info[2], info[4], info[6]
    if idle < tonumber(name == HOLDER and lease or lease_of(name)) then presence = 'present' end
    -- Another program may keep a message for any time.
    if presence == 'silent' and pending > 0 and name ~= prefix .. lease_of(name) then presence = 'unknown' end
  end
end
local others = {}
for name in pairs(groups[group] and {} or groups) do others[#others + 1] = name end
return { oldest, presence, others, exists(limit_key) }
