-- Leases up to `ARGV[4]` messages of a keyed queue, until they have `ARGV[5]` bytes. First acks the members of `leases`
-- from `ARGV[8]` on. Returns the fields of `KeyedFetched` in `receiver.rs`, or nil for a plain queue.
if not limit then return end
if group ~= DEFAULT_GROUP then return KEYED end
check_permissions()
reclaim()
local has_unread = admit_some()
survey()

-- An entry that was in flight at the conversion belongs to its consumer until that settles it.
local has_others = false
for _, info in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
  has_others = has_others or info[2] ~= HOLDER and info[4] > 0
end
local function is_with_another(ticket)
  local _, _, key, id = parts_of(ticket)
  local pending = redis.call('XPENDING', key, group, id, id, 1)[1]
  return pending and pending[2] ~= HOLDER
end

-- After the steps that can fail, because an error would hide the results.
local acked = {}
for i = 8, #ARGV do acked[i - 7] = ack(ARGV[i]) end

local is_closing = exists(closing)
local entries, members, leased, taken, budget = {}, {}, {}, {}, tonumber(ARGV[5])
local wanted = is_closing and 0 or math.min(ARGV[4], 1000)
for _, ticket in ipairs(redis.call('ZRANGEBYSCORE', ready, '-inf', '+inf', 'LIMIT', 0, wanted)) do
  local entry = load(ticket)
  taken[#taken + 1] = ticket
  if not entry then
    retire(ticket, true)
  elseif has_others and is_with_another(ticket) then
    redis.call('ZADD', timers, score_after(100), ticket)
  else
    entries[#entries + 1] = entry
    members[#entries] = next_number() .. ticket
    leased[#leased + 1] = score_after(lease)
    leased[#leased + 1] = members[#entries]
    budget = budget - size_of(entry)
    if budget <= 0 then break end
  end
end
if #leased > 0 then redis.call('ZADD', leases, unpack(leased)) end
if #taken > 0 then redis.call('ZREM', ready, unpack(taken)) end
local has_ready = exists(ready)
has_news = has_news and has_ready
finish()
if refusal and #entries + #acked == 0 then return refusal end

local function wait_for(key)
  local score = first_score(key)
  return score and math.max(0, math.ceil((score - micros) / 1000)) or false
end

-- Behind busy keys, the forecast saves the empty fetch that would follow each message.
local has_waiting = exists(line)
local idle = (#entries == 0 or has_waiting and not (has_ready or has_unread)) and forecast(lanes()[2])
if idle then
  -- A signal can get lost, so a source checks again each second while another one can free a key.
  local due = sooner(wait_for(timers), exists(leases) and math.min(wait_for(leases), 1000))
  if is_closing then due = 100 elseif has_unread or has_ready then due = 0 end
  idle[4] = sooner(idle[4], due)
  idle[5] = has_others and 1000
end
return { limit, has_waiting, cmsgpack.pack(entries), members, idle, acked }
