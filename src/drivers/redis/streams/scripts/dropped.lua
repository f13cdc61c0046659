-- Finds the entries that `XGROUP DELCONSUMER` has dropped: the group has passed them, and they are neither pending nor
-- acked. That shows only in a stream whose acks delete their entries. There, they become pending again, so a process
-- that still holds one can settle it, and the others return when their lease ends.
--
-- An entry that `XGROUP SETID` has skipped looks the same, and must stay. So each sweep leaves a `memo` for the next:
--   names         the number of pending entries of each consumer
--   oldest        the oldest pending entry and its consumer
--   is_alone      true if only windlass has read the stream, so that each ack has deleted its entry
--   start         the start for XRANGE; earlier entries were skipped, or acked while the stream was shared
--   rest, retries the part of the stream, and of the retries, that is still to be restored
local memo_key, memo = KEYS[12], nil
local restored, skipped, deleted = 0, false, false

local function is_own_name(name) return name == prefix .. lease_of(name) end

local function oldest_pending(key) return redis.call('XPENDING', key, group, '-', '+', 1)[1] end

-- Returns nil if there are too many to list.
local function list_names()
  if groups[group].consumers > MOST_NAMES then return end
  local names = {}
  for _, info in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    names[info[2]] = info[4]
  end
  return names
end

-- Another program in the group acks entries without deleting them.
local function are_own(names)
  for name in pairs(names or {}) do
    if not is_own_name(name) then return false end
  end
  return names ~= nil
end

-- Returns the id of the first delivered entry from `start` on, if it stands before all pending ones. Also returns the
-- start for the entries behind those. Usually, it finds none, so it reads no body.
local function first_stranded(key, state, start)
  local oldest = oldest_pending(key)
  local entry = redis.call('XRANGE', key, start, oldest and '(' .. oldest[1] or state.last, 'COUNT', 1)[1]
  return entry and entry[1], oldest and oldest[1] or '(' .. state.last
end

-- Makes the first entries of a range pending for the consumer `name`. Returns the rest of the range.
local function restore(key, range, name)
  local entries = range and redis.call('XRANGE', key, range[1], range[2], 'COUNT', 100) or {}
  for _, entry in ipairs(entries) do
    if not redis.call('XPENDING', key, group, entry[1], entry[1], 1)[1] then
      redis.call('XCLAIM', key, group, name, 0, entry[1], 'FORCE', 'JUSTID')
      restored = restored + 1
    end
  end
  return #entries == 100 and { '(' .. entries[100][1], range[2] } or nil
end

-- Compares the stream with the `last` memo. Returns the next `start` and `rest`.
local function inspect_stream(last, names, is_alone)
  local state, was_shared = groups[group], last.is_alone == false or trim and not last.is_alone
  local has_lost_name, has_lost_entries = state.consumers == 0, false
  for name, pending in pairs(names and last.names or {}) do
    if not names[name] then
      has_lost_name, has_lost_entries = true, has_lost_entries or pending > 0
      if is_own_name(name) and (was_shared or not is_alone) then deleted = name end
    end
  end
  if not is_alone then return last.start end

  local start, rest = last.start, last.rest
  if was_shared then start = '(' .. state.last end
  local stranded, behind = first_stranded(stream, state, start or '-')
  -- From Redis 7 on, a group counts its reads, and loses that number when it skips entries.
  local has_only_read = has_lost_name and state.reads and (last.names or exists(default_dead_letters))
  if has_lost_entries or has_only_read or stranded and (rest or last.oldest and stranded == last.oldest[1]) then
    rest = { start or '-', state.last }
  elseif stranded then
    skipped, start = stranded, behind
  end
  return start, restore(stream, rest, prefix .. lease_of(last.oldest and last.oldest[2] or consumer))
end

-- Only windlass uses this stream, so each stranded entry was dropped.
local function inspect_retries(last)
  local state = groups_of(retries)[group]
  if not state then return end
  return restore(retries, first_stranded(retries, state, '-') and { '-', state.last } or last.retries, consumer)
end

-- Runs before a read, which would create a deleted consumer again.
local function inspect()
  local is_read, last = pcall(cmsgpack.unpack, redis.call('GET', memo_key) or '')
  if not is_read or type(last) ~= 'table' then last = {} end
  local names = list_names()
  local is_alone = is_exclusive and are_own(names)
  local start, rest = inspect_stream(last, names, is_alone)
  memo = { is_alone = is_alone, start = start, rest = rest, retries = lanes()[2] and inspect_retries(last) }
end

-- Runs after the read, so that the memo has its entries.
local function write_memo()
  survey()
  local oldest = oldest_pending(stream)
  memo.names, memo.oldest = list_names(), oldest and { oldest[1], oldest[2] }
  -- Skipped entries stay, unless the stream is trimmed.
  if memo.start and not trim then return redis.call('SET', memo_key, cmsgpack.pack(memo)) end
  redis.call('SET', memo_key, cmsgpack.pack(memo), 'EX', 30 * 86400)
end

-- A missing permission must not stop the receiving.
local problem = false
local function attempt(step)
  local is_done, result = pcall(step)
  if not is_done then problem = type(result) == 'table' and result.err or tostring(result) end
end

-- Ends the search, if this fetch has begun one. Returns the fields of `Dropped` in `receiver.rs`, or false.
local function report_dropped()
  if memo then
    attempt(write_memo)
    expire_with_queue(stream, memo_key)
  end
  return (restored > 0 or skipped or deleted or problem) and { restored, skipped, deleted, problem }
end
