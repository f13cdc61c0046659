-- Creates the group on an existing stream. `ARGV[4]` is 1 if the stream was exclusive before it was lost. `ARGV[5]` is
-- 1 if the dead-letter queue may be created. A new group starts after the entry `ARGV[6]`. `ARGV[7]` is 1 for the
-- owner of an exclusive queue. `ARGV[8]` is the limit that the queue had for each key, or 0.
--
-- Returns `is_exclusive`, the start of the group if it is new, its last delivered entry and its number of pending ones,
-- and the reasons for a warning: the stream turns out to be another program's, an unused default group prevents
-- trimming, the dead-letter queue is missing, and the group is ahead of its stream.
if not exists(stream) then return NO_STREAM end
if ARGV[7] ~= '1' and is_claimed(stream) then return CLAIMED end
if group ~= DEFAULT_GROUP and exists(limit_key) then return KEYED end

-- Returns false if the stream has never reached this id, because it has replaced an earlier one.
local function has_reached(id)
  local info = redis.pcall('XINFO', 'STREAM', stream)
  for i = 1, #info, 2 do
    if info[i] == 'last-generated-id' then return sortable(info[i + 1]) >= sortable(id) end
  end
  -- The user may have only the other subcommands of XINFO.
  return redis.pcall('XRANGE', stream, id, '+', 'COUNT', 1)[1] ~= nil
end

local start = false
local was_known, is_restored = trim, not trim and not next(groups) and ARGV[4] == '1'
if not groups[group] then
  allow_writes()
  if is_restored then
    if ARGV[8] ~= '0' then redis.call('SET', limit_key, ARGV[8]) end
    if group ~= DEFAULT_GROUP then redis.call('SET', trim_key, 'yes') end
  elseif not trim then
    record_owner()
  end
  start = ARGV[6] ~= '0-0' and has_reached(ARGV[6]) and ARGV[6] or '0-0'
  redis.call('XGROUP', 'CREATE', stream, group, start)
  survey()
elseif not trim and (not is_exclusive or ARGV[7] ~= '1' and is_handmade(default_dead_letters, limit_key)) then
  allow_writes()
  record_owner()
end
if exists(retries) and not groups_of(retries)[group] then redis.call('XGROUP', 'CREATE', retries, group, 0) end

-- Without `trim`, `create_queue` has created the dead-letter queue, so it was deleted on purpose.
local is_missing = ARGV[5] == '1' and not exists(dead_letters)
if is_missing and (trim or is_restored) then
  allow_writes()
  create(dead_letters, DEFAULT_GROUP)
  is_missing = false
end
local default = group ~= DEFAULT_GROUP and groups[DEFAULT_GROUP] or false
local last = groups[group].last
local is_ahead = tonumber(last:match('%d+')) > now and not has_reached(last)
local warnings = { not was_known and not is_own, is_own and default and default.consumers == 0, is_missing, is_ahead }
return { is_exclusive, start, { last, groups[group].pending }, warnings }
