-- Returns the ids of up to `ARGV[1]` ready jobs in the order of their delivery.
if is_missing() then return nil end
local limit, ids = tonumber(ARGV[1]), {}
for _, list in ipairs({ 'paused', 'wait' }) do
  local found = #ids < limit and call('LRANGE', prefix .. list, #ids - limit, -1) or {}
  for index = #found, 1, -1 do ids[#ids + 1] = found[index] end
end
for _, set in ipairs({ { 'prioritized', '+inf' }, { 'delayed', LAST_DUE } }) do
  local found = call('ZRANGEBYSCORE', prefix .. set[1], '-inf', set[2], 'LIMIT', 0, limit - #ids)
  for _, id in ipairs(found) do ids[#ids + 1] = id end
end
return ids
