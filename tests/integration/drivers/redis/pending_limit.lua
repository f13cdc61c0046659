-- Goes before each script. Refuses a read that could give a consumer more than 1,000 pending entries, as
-- https://upstash.com/docs/redis/troubleshooting/stream_pel_limit describes. Records the peak and the refusals.
local redis = (function(server)
  local function refusal(name, _, group, consumer, option, count, _, key)
    if name ~= 'XREADGROUP' or option ~= 'COUNT' then return end
    local size = 0
    for _, each in ipairs(server.call('XPENDING', key, group)[4] or {}) do
      if each[1] == consumer then size = tonumber(each[2]) end
    end
    server.call('ZADD', 'test:peak', 'GT', size + count, 'pending')
    if size + count <= 1000 then return end
    server.call('INCR', 'test:refusals')
    return { err = 'ERR XReadGroup is cancelled. Pending Entries List limit per consumer is about to be reached. '
      .. 'Limit: 1000, Current PEL size: ' .. size .. ', Requested Read: ' .. count }
  end
  return setmetatable({
    call = function(...)
      local refused = refusal(...)
      if refused then error(refused.err) end
      return server.call(...)
    end,
    pcall = function(...) return refusal(...) or server.pcall(...) end,
  }, { __index = server })
end)(redis)
