-- Gives new entries their tickets.

local function text_of(value)
  if type(value) == 'string' then return value end
  if type(value) == 'number' then return string.format('%.17g', value) end
  if type(value) == 'table' then return cmsgpack.pack(value) end
  if type(value) == 'boolean' then return tostring(value) end
end

-- Returns the key of an entry. A further field counts as a header. In an outbox, each destination has its own keys.
local function key_of(fields)
  local named = {}
  for i = 1, #fields, 2 do named[fields[i]] = fields[i + 1] end
  local is_json, properties = pcall(cjson.decode, named['windlass-properties'] or named.properties or '{}')
  local headers = is_json and type(properties) == 'table' and type(properties.headers) == 'table' and properties.headers or {}
  local function header(name) return text_of(headers[name]) or named[name] end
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

-- Admits a part of the unread entries of a stream, because the server does nothing else meanwhile. Returns true if more
-- may be left.
local function admit_unread(key)
  local left, budget, count = 1000, 4000000, 2
  while left > 0 and budget > 0 do
    local reply = redis.call('XREADGROUP', 'GROUP', group, HOLDER, 'COUNT', count, 'STREAMS', key, '>')
    local entries = reply and reply[1][2] or {}
    for _, entry in ipairs(entries) do
      admit(key == stream and 's' or 'r', entry)
      budget = budget - size_of(entry)
    end
    if #entries < count then return false end
    left, count = left - count, math.min(count * 2, 32)
  end
  return true
end
