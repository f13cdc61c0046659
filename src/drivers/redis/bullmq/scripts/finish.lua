-- Moves a job to the set `completed` or `failed`.

-- Ends the deduplication of a job, unless it ends at a time. Adds the duplicate that was kept for this moment.
local function end_deduplication(queue, id, name)
  local holder, kept = prefix .. 'de:' .. name, prefix .. 'dn:' .. name
  if call('GET', holder) == id and call('PTTL', holder) <= 0 then call('DEL', holder) end
  local job = call('HMGET', kept, 'name', 'data', 'opts', 'jid')
  if not job[3] then return end
  local number = call('INCR', prefix .. 'id')
  local next_id = job[4] or tostring(number)
  add(queue, next_id, job[1], job[2], job[3], 'deid', name)
  call('SET', holder, next_id)
  call('DEL', kept)
end

-- Returns a value of `removeOnComplete` or `removeOnFail` in its long form.
local function retention(rule)
  if type(rule) == 'table' then return rule end
  return { count = rule == true and 0 or tonumber(rule) }
end

-- Deletes the oldest jobs of a set that the rule does not keep. A large surplus takes several calls.
local function prune(set, rule)
  local count, age, surplus = tonumber(rule.count), tonumber(rule.age), 0
  if count and count > 0 then surplus = call('ZCARD', set) - math.floor(count) end
  if age then surplus = math.max(surplus, call('ZCOUNT', set, '-inf', now - age * 1000)) end
  if surplus <= 0 then return end
  local oldest = call('ZPOPMIN', set, math.min(surplus, 100))
  for index = 1, #oldest, 2 do erase(oldest[index]) end
end

-- Returns the time as a score that is above the others of this millisecond. With equal scores, job 10 would precede job 9.
local function next_score(set)
  local last = tonumber(call('ZRANGE', set, -1, -1, 'WITHSCORES')[2] or 0)
  return math.floor(last) == now and last + 1 / 2048 or now
end

-- `outcome` has the state, the field and its value, the rule for removal, and the number of attempts.
local function finish(queue, id, outcome, deduplication)
  local key, rule = prefix .. id, retention(outcome.rule)
  if deduplication then end_deduplication(queue, id, deduplication) end
  if rule.count == 0 then
    erase(id)
  else
    call('HSET', key, outcome.field, outcome.value, 'finishedOn', now, 'atm', outcome.attempts)
    call('ZADD', prefix .. outcome.state, outcome.state == 'failed' and next_score(prefix .. 'failed') or now, id)
    prune(prefix .. outcome.state, rule)
  end
  emit(queue, outcome.state, 'jobId', id, outcome.field, outcome.value, 'prev', 'active')
end
