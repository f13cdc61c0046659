-- Gives new entries their tickets.

local function text_of(value)
  if type(value) == 'string' then return value end
  if type(value) == 'number' then return string.format('%.17g', value) end
  if type(value) == 'table' then return cmsgpack.pack(value) end
  if type(value) == 'boolean' then return tostring(value) end
end

-- Returns the headers in the JSON text of the properties.
local function headers_of(json)
  local is_json, properties = pcall(cjson.decode, json)
  return is_json and type(properties) == 'table' and type(properties.headers) == 'table' and properties.headers or {}
end

-- Returns a header as text. Lua reads each number as a double, which rounds a long integer. So that is read again, in quotes.
local function header_in(json, headers, name)
  local value = headers[name]
  if type(value) == 'number' and math.abs(value) >= 2 ^ 53 then
    local integer = '("' .. string.gsub(name, '%-', '%%-') .. '"%s*:%s*)(%-?%d+)(%s*[,}])'
    value = headers_of((string.gsub(json, integer, '%1"%2"%3')))[name] or value
  end
  return text_of(value)
end

-- Returns the key of an entry. A further field counts as a header. In an outbox, each destination has its own keys.
local function key_of(fields)
  local named = {}
  for i = 1, #fields, 2 do named[fields[i]] = fields[i + 1] end
  local json = named['windlass-properties'] or named.properties or '{}'
  local headers = headers_of(json)
  local function header(name) return header_in(json, headers, name) or named[name] end
  local destination = header('windlass-to-queue') or header('windlass-to-topic') or header('windlass-to-exchange')
  if not destination then return header('windlass-key') end
  local key = header('windlass-order-key') or header('windlass-key') or header('MessageGroupId')
  return key and destination .. '/' .. key
end

local function tag_of(key)
  if not key then return '' end
  if #key <= 256 and not string.find(key, '\0', 1, true) then return '=' .. key end
  return '=' .. string.match(string.sub(key, 1, 64), '^%Z*') .. redis.sha1hex(key)
end

local function admit(lane, entry)
  local tag = tag_of(key_of(entry[2]))
  local ticket = tag .. '\0' .. next_number() .. lane .. entry[1]
  admitted[lane .. entry[1]] = entry
  if tag ~= '' and tonumber(redis.call('ZADD', sizes, 'INCR', 1, tag)) > limit then
    redis.call('ZADD', line, 0, ticket)
  else
    make_ready(ticket)
  end
end

local function size_of(entry)
  local size = 0
  for _, text in ipairs(entry[2]) do size = size + #text end
  return size
end

-- The limits for one script, because the server does nothing else meanwhile.
local entries_left, bytes_left = 1000, 4000000
-- The error of a read. A host can limit the pending entries, and only the delivery of admitted ones makes room again.
local refusal
local function is_spent() return refusal ~= nil or entries_left <= 0 or bytes_left <= 0 end

local last_read = groups[group] and groups[group].last

-- Admits up to `count` unread entries of a stream, and returns their number.
local function admit_next(key, count)
  local reply = redis.pcall('XREADGROUP', 'GROUP', group, HOLDER, 'COUNT', count, 'STREAMS', key, '>')
  if reply and reply.err then
    refusal = reply
    return 0
  end
  local entries, lane = reply and reply[1][2] or {}, key == stream and 's' or 'r'
  for _, entry in ipairs(entries) do
    if not has_early or redis.call('ZREM', early, lane .. entry[1]) == 0 then admit(lane, entry) end
    if key == stream then last_read = entry[1] end
    entries_left, bytes_left = entries_left - 1, bytes_left - size_of(entry)
  end
  return #entries
end

-- The copy of a delayed message is the last entry of the stream, but its ticket comes before those of the unread ones.
local function admit_delayed(packed)
  local message = cmsgpack.unpack(packed)[2]
  local id = add(stream, message)
  redis.call('ZREM', delayed, packed)
  redis.call('XCLAIM', stream, group, HOLDER, 0, id, 'FORCE', 'JUSTID')
  redis.call('ZADD', early, 0, 's' .. id)
  has_early = true
  admit('s', { id, fields_of(message) })
  entries_left, bytes_left = entries_left - 1, bytes_left - #packed
end

-- Admits unread entries, and each delayed message at the place where its delay has ended. Returns true if more may be left.
local function admit_some()
  while not is_spent() do
    local due = redis.call('ZRANGEBYSCORE', delayed, '-inf', now, 'WITHSCORES', 'LIMIT', 0, 1)
    if not due[1] then break end
    local earlier = #redis.call('XRANGE', stream, '(' .. last_read, string.format('%.0f', due[2]), 'COUNT', 16)
    if earlier == 0 or admit_next(stream, earlier) == 0 and not refusal then admit_delayed(due[1]) end
  end
  for _, key in ipairs(lanes()) do
    local count = 2
    while not is_spent() and admit_next(key, count) == count do count = math.min(count * 2, 32) end
  end
  return is_spent()
end
