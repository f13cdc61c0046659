-- The state of a keyed queue. A fetch admits each new entry: the entry stays in its stream, pending for `HOLDER`, and
-- gets a ticket. A ticket is `<tag>\0<number><lane><entry id>`. The tag is `=` and the key, or empty without a key.
--
-- Each ticket is in one of the first four sorted sets. Their scores are microseconds.
local line = limit_key .. '.line' -- waits for its key; all scores are 0, so the set is sorted by tag and number
local ready = limit_key .. '.ready'
local timers = limit_key .. '.timers' -- a retry that keeps its turn
local leases = limit_key .. '.leases' -- in flight; the member is the number of the delivery, and then the ticket
local sizes = limit_key .. '.sizes' -- the number of tickets for each tag; the first `limit` of them have their turn
local copies = limit_key .. '.copies' -- a hash with the messages that differ from their entries, by lane and entry id
local early = limit_key .. '.early' -- the copies of delayed messages that have a ticket before the group has read them
local counter = limit_key .. '.counter'
local closing = limit_key .. '.closing' -- exists while a conversion waits for the messages in flight

local limit = tonumber(redis.call('GET', limit_key))
local micros = time[1] * 1000000 + time[2]

-- Returns a score that no other member has, so that ties keep their order, and a listing can go by scores.
local ticks = 0
local function score_after(millis)
  ticks = ticks + 1
  return micros + ticks + millis * 1000
end

-- Returns the tag of a ticket, its field in `copies`, its stream and its entry.
local function parts_of(ticket)
  local tag_end = string.find(ticket, '\0', 1, true)
  local place = string.sub(ticket, tag_end + 15)
  return string.sub(ticket, 1, tag_end - 1), place, string.byte(place) == 115 and stream or retries, string.sub(place, 2)
end

local function ticket_of(lease_member) return string.sub(lease_member, 15) end

local function copy_at(place)
  local packed = redis.call('HGET', copies, place)
  return packed and cmsgpack.unpack(packed)
end

-- The entries that this script has admitted, by lane and id. Lua would copy and hash a body again for a second read.
local admitted = {}

-- Returns the id and the current fields of an entry. Returns nil if another program has deleted it, and no copy is left.
local function load(ticket)
  local _, place, key, id = parts_of(ticket)
  local copy = copy_at(place)
  if copy then return { id, fields_of(copy) } end
  return admitted[place] or redis.call('XRANGE', key, id, id)[1]
end

local function first_score(key) return tonumber(redis.call('ZRANGEBYSCORE', key, '-inf', '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]) end
