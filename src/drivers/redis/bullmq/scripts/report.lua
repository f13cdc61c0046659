-- Stores the progress or a line of the log of an active job. Returns `done` or `stale`.
local kind, id, token, text = unpack(ARGV)
local key = prefix .. id
if call('GET', key .. ':lock') ~= token or not exists(key) then return 'stale' end
if kind == 'progress' then
  call('HSET', key, 'progress', text)
  emit(open(prefix), 'progress', 'jobId', id, 'data', text)
  return 'done'
end
local options = decode(call('HGET', key, 'opts'))
local kept = tonumber(options.kl or options.keepLogs) or 0
if call('RPUSH', key .. ':logs', text) > kept and kept > 0 then call('LTRIM', key .. ':logs', -kept, -1) end
return 'done'
