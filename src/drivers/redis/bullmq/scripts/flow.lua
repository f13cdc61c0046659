-- Tells the parent in a flow what has happened to its child.

-- Returns the parent of a job, with the child's rules for a failure. Nil if there is none.
local function parent_of(key)
  local link = redis.pcall('HMGET', key, 'parentKey', 'parent')
  if not link[1] then return nil end
  local parent = decode(link[2])
  if type(parent.id) ~= 'string' or type(parent.queueKey) ~= 'string' then
    parent.queueKey, parent.id = link[1]:match('^(.*):(.-)$')
  end
  parent.key = link[1]
  return parent.id and parent
end

-- Lets a parent run, if it is in this state.
local function start_parent(parent, state)
  local queue = open(parent.queueKey .. ':')
  if call('ZREM', queue.prefix .. state, parent.id) == 0 then return end
  local options = call('HMGET', parent.key, 'delay', 'priority')
  local delay, priority = tonumber(options[1]) or 0, tonumber(options[2]) or 0
  if delay > 0 then return postpone(queue, parent.id, delay) end
  enqueue(queue, parent.id, priority == 0, 'waiting-children')
end

-- Returns true if the parent has waited for this child until now.
local function detach(parent, key)
  return call('SREM', parent.key .. ':dependencies', key) == 1
end

-- Returns true if a child of this job is unfinished, or has failed it.
local function is_blocked(key)
  return call('EXISTS', key .. ':dependencies', key .. ':unsuccessful') > 0
end

local function start_if_free(parent)
  if not is_blocked(parent.key) then start_parent(parent, 'waiting-children') end
end

local function report_result(key, result)
  local parent = parent_of(key)
  if not (parent and detach(parent, key)) then return end
  call('HSET', parent.key .. ':processed', key, result)
  start_if_free(parent)
end

-- The worker that takes a job with the field `defa` fails it, and calls no handler.
local function doom(parent, key)
  call('ZADD', parent.key .. ':unsuccessful', now, key)
  local sets = parent.queueKey .. ':'
  if not exists(parent.key) or call('ZSCORE', sets .. 'failed', parent.id) then return end
  call('HSET', parent.key, 'defa', 'child ' .. key .. ' failed')
  if not call('ZSCORE', sets .. 'delayed', parent.id) then return start_parent(parent, 'waiting-children') end
  call('HSET', parent.key, 'delay', 0)
  start_parent(parent, 'delayed')
end

-- The rules say whether the parent fails, continues at once, ignores the child or forgets it. Without one, it waits.
local function report_failure(key, reason)
  local parent = parent_of(key)
  local rule = parent and (parent.fpof or parent.cpof or parent.idof or parent.rdof)
  if not (rule and detach(parent, key)) then return end
  if parent.fpof then return doom(parent, key) end
  if parent.cpof or parent.idof then call('HSET', parent.key .. ':failed', key, reason) end
  if parent.cpof then start_parent(parent, 'waiting-children') else start_if_free(parent) end
end

-- Deletes the keys of a job. Its parent stops waiting for it.
local function erase(id)
  local key = prefix .. id
  local parent = parent_of(key)
  if parent and detach(parent, key) then start_if_free(parent) end
  call(
    'DEL', key, key .. ':logs', key .. ':dependencies', key .. ':processed', key .. ':failed', key .. ':unsuccessful'
  )
end

-- Deletes a job, and lets its duplicates be added again.
local function remove(id)
  local name = redis.pcall('HGET', prefix .. id, 'deid')
  if type(name) == 'string' and call('GET', prefix .. 'de:' .. name) == id then
    call('DEL', prefix .. 'de:' .. name, prefix .. 'dn:' .. name)
  end
  erase(id)
end
