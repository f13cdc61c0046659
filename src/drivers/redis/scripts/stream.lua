-- The start of most scripts. Finds out which groups read the stream, because a group can appear at any time.
local DEFAULT_GROUP = 'windlass'
local stream, trim_key, group = KEYS[1], KEYS[2], ARGV[1]

local function exists(key) return redis.call('EXISTS', key) == 1 end

-- Returns the groups of a stream by name, and their number.
local function groups_of(key)
  local named, all = {}, exists(key) and redis.call('XINFO', 'GROUPS', key) or {}
  for _, info in ipairs(all) do
    named[info[2]] = { consumers = info[4], pending = info[6], last = info[8], lag = info[12] }
  end
  return named, #all
end

-- `is_own`: windlass deletes the entries that all groups have acked.
-- `is_exclusive`: there is also no other group. Only then may an ack delete its entry, and a retry add one.
local groups, trim, is_own, is_exclusive
local function survey()
  local count
  groups, count = groups_of(stream)
  trim = exists(trim_key) and redis.call('GET', trim_key)
  is_own = trim == 'yes' or not trim and groups[DEFAULT_GROUP] ~= nil
  is_exclusive = is_own and count == 1 and groups[group] ~= nil
end
survey()
