-- Returns the milliseconds since the oldest pending entry was added, and the presence of consumers: `present`, `silent` or
-- `unknown`. A consumer that has messages reads or renews them within its lease. If the group does not exist, also
-- returns the other groups. Then returns true for a keyed queue, true if the group exists, and the totals.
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

-- Returns the number of entries that the group has finished. Redis counts them from version 7 on.
local function finished_in(key)
  local state = groups_of(key)[group]
  if not state then return end
  if key == stream and not is_exclusive then
    local reads = state.reads or state.last == '0-0' and state.reads ~= nil and 0
    return reads and math.max(0, reads - state.pending)
  end
  local info, fields = redis.pcall('XINFO', 'STREAM', key), {}
  for i = 1, #info, 2 do fields[info[i]] = info[i + 1] end
  return fields['entries-added'] and fields['entries-added'] - fields.length
end

local finished, replaced, kept, dead = finished_in(stream), failures()
-- Trimming also removes entries, but changes none of these.
local position = tostring(replaced + kept)
for _, key in ipairs(lanes()) do
  local state = groups_of(key)[group]
  if state then position = position .. ' ' .. state.last .. ' ' .. state.pending end
end
position = tonumber(string.sub(redis.sha1hex(position), 1, 8), 16)
local totals = finished and { finished + (finished_in(retries) or 0) + kept, replaced + kept, dead, position }
return { oldest, presence, others, exists(limit_key), groups[group] ~= nil, totals or false }
