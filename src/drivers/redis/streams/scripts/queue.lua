-- Shared by the scripts that move messages. They see a message as a table of its fields. They add a copy before they
-- remove the original, because an error does not undo the earlier commands.
local retries, delayed, own_delayed, default_delayed, expiring, dead_letters, default_dead_letters = unpack(KEYS, 3)
local signal, expired_key, limit_key = KEYS[10], KEYS[11], KEYS[13]
local lease, has_standard_body = ARGV[2], ARGV[3] == '1'

-- The name of a consumer has its lease, so that all consumers know the lease of each delivery. In other groups than the
-- default one, a plain number can be the name of another program's consumer.
local prefix = group == DEFAULT_GROUP and '' or 'windlass:'
local consumer = prefix .. lease

-- The consumer for which the admitted entries of a keyed queue are pending. Its name is a lease that never ends, so earlier
-- releases neither deliver nor trim them.
local HOLDER = '9999999999999'

local KEYED = { err = 'KEYED the queue has only the default group' }
local NO_STREAM = { err = 'NOGROUP no such stream or group' }
local OWN_FIELDS = { id = true, body = true, properties = true, attempt = true, unsettled = true }

-- Other clients can leave a consumer name for each process that has ever run, and XINFO lists them all.
local MOST_NAMES = 100

-- Redis refuses the first write of a script while it is short of memory, and allows the later ones. Scripts that only
-- move messages start with these writes, which change nothing, so that consumers can still empty the queue. They also
-- fail here if the user may not remove messages. Later, they would leave a copy.
local function allow_writes()
  redis.call('XACK', stream, group, '0-0')
  redis.call('XDEL', stream, '0-0')
end

-- Stores `is_own` when a second group appears, because the default group may be removed then. Without its dead-letter
-- queue, the default group is not the work of `create_queue`.
local function record_owner()
  redis.call('SET', trim_key, is_own and exists(default_dead_letters) and 'yes' or 'no')
  survey()
end

local function create(key, name)
  if not exists(key) then redis.call('XGROUP', 'CREATE', key, name, 0, 'MKSTREAM') end
end

-- Returns the "lanes": the streams from which the group receives, which are the main one and that of its retries.
local function lanes() return { stream, exists(retries) and retries or nil } end

-- Returns the message of an entry, with `lost` more unsettled deliveries. Returns nil if the entry was deleted.
local function find(key, id, lost)
  local entry = redis.call('XRANGE', key, id, id)[1]
  if not entry then return end
  local message = {}
  for i = 1, #entry[2], 2 do message[entry[2][i]] = entry[2][i + 1] end
  -- In an entry of another format, the plain names can have another meaning.
  local mark = has_standard_body and message.body and '' or 'windlass-'
  -- A position never goes into `id`, because an inbox must tell it from the id of a publisher.
  if mark ~= '' or not message.id then message['windlass-id'] = message['windlass-id'] or id end
  if lost then message[mark .. 'unsettled'] = (tonumber(message[mark .. 'unsettled']) or 0) + lost end
  return message
end

-- Returns the lease of a consumer's deliveries.
local function lease_of(name) return #name < 25 and string.match(name, '^' .. prefix .. '([1-9]%d*)$') or lease end

-- Returns the milliseconds that are left of the lease of an entry in a reply to XPENDING. One that `XNACK` has released
-- has no consumer, and the idle time -1.
local function lease_left_of(entry) return entry[3] < 0 and 0 or lease_of(entry[2]) - entry[3] end

-- Returns up to `count` entries whose lease is over, from all that have been pending for the shortest lease.
local function walk_pending(key, count)
  local ids, start = {}, '-'
  repeat
    local page = redis.call('XPENDING', key, group, 'IDLE', 1000, start, '+', 500)
    for _, entry in ipairs(page) do
      if lease_left_of(entry) <= 0 then ids[#ids + 1] = entry[1] end
      if #ids >= count then return ids end
    end
    start = #page == 500 and '(' .. page[500][1]
  until not start
  return ids
end

-- Returns up to `count` pending entries of each consumer, whose lease is over, and as many that have no consumer. `state`
-- describes the group.
local function expired(key, state, count)
  if state and state.pending == 0 then return {} end
  if state and state.consumers > MOST_NAMES then return walk_pending(key, tonumber(count)) end
  local ids, released = {}, state and state.pending or 0
  local function collect(idle, ...)
    for _, entry in ipairs(redis.call('XPENDING', key, group, 'IDLE', idle, '-', '+', count, ...)) do
      ids[#ids + 1] = entry[1]
    end
  end
  for _, info in ipairs(redis.call('XINFO', 'CONSUMERS', key, group)) do
    local name, pending = info[2], info[4]
    if pending > 0 and name ~= HOLDER then collect(lease_of(name), name) end
    released = released - pending
  end
  -- Only released entries pass a filter for centuries.
  if released > 0 then collect(HOLDER) end
  return ids
end

-- Ends a delivery.
local function remove(key, id)
  redis.call('XACK', key, group, id)
  if key == retries or is_exclusive then redis.call('XDEL', key, id) end
end

-- Returns names and values in turn. A call can have almost 8,000 arguments, so further fields are left out.
local function fields_of(message)
  local fields = {}
  for name, value in pairs(message) do
    if OWN_FIELDS[name] or #fields < 7000 then
      fields[#fields + 1] = name
      fields[#fields + 1] = tostring(value)
    end
  end
  return fields
end

-- Adds a message to a stream. Returns false if the stream does not exist.
local function add(key, message) return redis.call('XADD', key, 'NOMKSTREAM', '*', unpack(fields_of(message))) end

-- Returns a stream that only this group reads.
local function lane_for_copies()
  if is_exclusive then return stream end
  create(retries, group)
  expire_with_queue(stream, retries)
  return retries
end

-- Adds a message for this group only.
local function requeue(message) return add(lane_for_copies(), message) end
