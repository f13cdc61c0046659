-- Counts the failures of the group, because a stream cannot tell them from acks. The key has three numbers: the retries that
-- have replaced their entry, those that have kept it, and the dead letters.
local failures_key = KEYS[14]

local function failures()
  local found = redis.pcall('GET', failures_key)
  local replaced, kept, dead = string.match(type(found) == 'string' and found or '', '^(%d+) (%d+) (%d+)$')
  return tonumber(replaced) or 0, tonumber(kept) or 0, tonumber(dead) or 0
end

-- An error only blurs a rate, so it must not fail a settlement.
local function count_failures(more_replaced, more_kept, more_dead)
  if more_replaced + more_kept + more_dead == 0 then return end
  local replaced, kept, dead = failures()
  local sums = string.format('%d %d %d', replaced + more_replaced, kept + more_kept, dead + more_dead)
  redis.pcall('SET', failures_key, sums, 'EX', 3600)
  expire_with_queue(stream, failures_key)
end
