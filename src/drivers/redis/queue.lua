-- Shared by the scripts that move messages. They see a message as a table of its fields.
local stream, delayed, dead_letters, expiring = unpack(KEYS)
local group = ARGV[1]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns the message of a delivery, or nil if the delivery has ended.
local function find(id)
  local entry = redis.call('XRANGE', stream, id, id)[1]
  if not entry then return end
  local message = { id = id }
  for i = 1, #entry[2], 2 do message[entry[2][i]] = entry[2][i + 1] end
  return message
end

-- Ends a delivery.
local function remove(id)
  redis.call('XACK', stream, group, id)
  redis.call('XDEL', stream, id)
end

-- Adds a message to a stream. Returns false if the stream does not exist.
--
-- A call can have almost 8,000 arguments. A message of another program with more fields loses some of them.
local function add(key, message)
  local fields, own = {}, { id = true, body = true, properties = true, attempt = true, unsettled = true }
  for name, value in pairs(message) do
    if own[name] or #fields < 7000 then
      fields[#fields + 1] = name
      fields[#fields + 1] = value
    end
  end
  return redis.call('XADD', key, 'NOMKSTREAM', '*', unpack(fields))
end

-- Adds a message after a delay. `unique` keeps equal messages apart.
local function add_later(unique, message, delay)
  redis.call('ZADD', delayed, now + delay, cmsgpack.pack({ unique, message }))
end

-- Redis refuses the first write of a script while it is short of memory, and allows the later ones. Scripts that only
-- move messages start with these writes, which change nothing, so that consumers can still empty the queue. They also
-- fail here if the user may not remove messages. Later, they would leave a copy.
local function allow_writes() remove('0-1') end
