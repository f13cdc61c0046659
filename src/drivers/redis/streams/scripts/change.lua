-- Deletes waiting messages, or ends their delays if `ARGV[4]` is 1. The further arguments are keys, as `browse.rs` writes
-- them. Returns the number of changed messages.
if not exists(stream) then return NO_STREAM end
allow_writes()
local runs_now, places = ARGV[4] == '1', { s = stream, r = retries, d = delayed, o = own_delayed }
local has_group = { [stream] = groups[group], [retries] = groups_of(retries)[group] }

local function delete_entry(key, id)
  local pending = has_group[key] and redis.call('XPENDING', key, group, id, id, 1)[1]
  if pending and lease_left_of(pending) > 0 then return 0 end
  if pending then redis.call('XACK', key, group, id) end
  return redis.call('XDEL', key, id)
end

-- The members by their hashes, for each sorted set and score.
local known = {}
local function find_member(key, score, hash)
  if not known[key .. score] then
    known[key .. score] = {}
    for _, packed in ipairs(redis.call('ZRANGEBYSCORE', key, score, score)) do
      known[key .. score][redis.sha1hex(packed)] = packed
    end
  end
  return known[key .. score][hash]
end

local function change(place, position, hash)
  local key = places[place]
  -- Another group may have joined since the scan.
  if not is_exclusive and (key == stream or key == delayed) then return 0 end
  if hash == '' then return runs_now and 0 or delete_entry(key, position) end
  local packed = find_member(key, position, hash)
  if not packed then return 0 end
  if not runs_now then return redis.call('ZREM', key, packed) end
  if tonumber(position) <= now then return 0 end
  announce(signal, key, now)
  return redis.call('ZADD', key, 'XX', 'CH', now, packed)
end

local changed = 0
for i = 5, #ARGV do changed = changed + change(string.match(ARGV[i], '^(%a) (%S+) ?(%S*)$')) end
return changed
