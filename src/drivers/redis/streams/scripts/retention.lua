-- Deletes the oldest dead letters that exceed a limit. From `ARGV[2]` on: the longest age in milliseconds, the largest
-- number, the number to delete at most, the start for XRANGE, and the number of entries in flight before that start. A
-- limit of 0 means none.
--
-- Returns the numbers of entries that were too old and too many, the next start if there may be more, the number of
-- entries in flight before it, and the reason for which entries stay: `foreign`, or `group` with its name.
local max_age, max_count, most = tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
local start, in_flight = ARGV[5], tonumber(ARGV[6])
local too_old, too_many = 0, 0

local function result(next_start, reason) return { too_old, too_many, next_start or false, in_flight, reason or false } end

if not group_count then return result() end
if not is_own then return result(nil, 'foreign') end

-- The user of a consumer may lack XLEN. Entries in flight do not push out the newest ones.
local excess = max_count > 0 and redis.call('XINFO', 'STREAM', stream)[2] - max_count - in_flight or 0

-- A requeue gives a dead letter a new id, so its record can have an earlier time.
local function is_too_old(entry)
  if max_age == 0 then return false end
  local time, fields = tonumber(string.match(entry[1], '%d+')), entry[2]
  for i = 1, #fields, 2 do
    local seconds = fields[i] == 'properties' and string.match(fields[i + 1], '"windlass%-dead%-lettered%-at":{"%$timestamp":([1-9]%d*)')
    if seconds then time = math.min(time, (seconds + 1) * 1000) end
  end
  return time < now - max_age
end

local function is_pending(name, id)
  return groups[name].pending > 0 and redis.call('XPENDING', stream, name, id, id, 1)[1]
end

-- Returns another group that has not acked this entry.
local function waiting_group(id)
  for name, state in pairs(groups) do
    if name ~= group and (sortable(id) > sortable(state.last) or is_pending(name, id)) then return name end
  end
end

-- XRANGE also reads the bodies, so this takes one entry at a time, and stops after 100 of them or 4 MB.
local bytes = 0
for _ = 1, 100 do
  local entry = redis.call('XRANGE', stream, start, '+', 'COUNT', 1)[1]
  local is_old = entry and is_too_old(entry)
  if not entry or not is_old and excess <= 0 then return result() end
  local id = entry[1]
  local other = waiting_group(id)
  if other then return result(nil, 'group ' .. other) end
  if groups[group] and is_pending(group, id) then
    in_flight = in_flight + 1
  else
    redis.call('XDEL', stream, id)
    if is_old then too_old = too_old + 1 else too_many = too_many + 1 end
  end
  start, excess = '(' .. id, excess - 1
  for _, field in ipairs(entry[2]) do bytes = bytes + #field end
  if bytes > 4000000 or too_old + too_many >= most then break end
end
return result(start)
