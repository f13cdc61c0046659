-- The start of most scripts. Finds out which groups read the stream, because a group can appear at any time.
local DEFAULT_GROUP = 'windlass'
local stream, trim_key, group = KEYS[1], KEYS[2], ARGV[1]

local function exists(key) return redis.call('EXISTS', key) == 1 end

-- Returns the groups of a stream by name, and their number. The number is nil if the stream does not exist.
local function groups_of(key)
  local named, all = {}, redis.pcall('XINFO', 'GROUPS', key)
  if all.err and string.find(all.err, 'no such key') then return named end
  -- Only `call` raises an error in the form that each version of the server expects.
  if all.err then redis.call('XINFO', 'GROUPS', key) end
  for _, info in ipairs(all) do
    named[info[2]] = { consumers = info[4], pending = info[6], last = info[8], reads = info[10], lag = info[12] }
  end
  return named, #all
end

-- `is_own`: windlass deletes the entries that all groups have acked.
-- `is_exclusive`: there is also no other group. Only then may an ack delete its entry, and a retry add one.
local groups, group_count, trim, is_own, is_exclusive
local function survey()
  groups, group_count = groups_of(stream)
  local found = redis.pcall('EXISTS', trim_key)
  -- A user who only counts may lack EXISTS and GET. XLEN returns 0 for a missing key, too.
  if type(found) == 'table' then found = redis.pcall('XLEN', trim_key) end
  trim = found ~= 0 and redis.call('GET', trim_key)
  is_own = trim == 'yes' or not trim and groups[DEFAULT_GROUP] ~= nil
  is_exclusive = is_own and group_count == 1 and groups[group] ~= nil
end
survey()
