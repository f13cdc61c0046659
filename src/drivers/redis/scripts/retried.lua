-- Counts the retries of the group, because a stream cannot tell them from acks. The key has two numbers: the retries that
-- have replaced their entry, and those that have kept it.
local retried_key = KEYS[12] .. '.retried'

local function retried()
  local found = redis.pcall('GET', retried_key)
  local replaced, kept = string.match(type(found) == 'string' and found or '', '^(%d+) (%d+)$')
  return tonumber(replaced) or 0, tonumber(kept) or 0
end

-- A failure only blurs a rate, so it must not fail a settlement.
local function count_retries(more_replaced, more_kept)
  if more_replaced + more_kept == 0 then return end
  local replaced, kept = retried()
  redis.pcall('SET', retried_key, string.format('%d %d', replaced + more_replaced, kept + more_kept), 'EX', 3600)
  expire_with_queue(stream, retried_key)
end
