-- Adds the next run of a scheduler, unless another worker has, or the scheduler was changed or removed.
local scheduler, last_due, due, id, options, last_id = unpack(ARGV)
local key, queue = prefix .. 'repeat:' .. scheduler, open(prefix)
if tonumber(call('ZSCORE', prefix .. 'repeat', scheduler)) ~= tonumber(last_due) then return end
ignore_memory_limit()
if exists(prefix .. id) then return emit(queue, 'duplicated', 'jobId', id) end

local template, last = call('HMGET', key, 'name', 'data', 'ic'), call('HMGET', prefix .. last_id, 'name', 'data')
-- A repeatable job of BullMQ 5 starts without a count of its runs, and only its jobs have the data.
if not (template[2] or template[3]) and last[2] then
  template[2] = last[2]
  call('HSET', key, 'data', last[2])
end
add(queue, id, template[1] or last[1] or '', template[2] or '{}', options, 'rjk', scheduler)
call('ZADD', prefix .. 'repeat', due, scheduler)
call('HINCRBY', key, 'ic', 1)
call('INCR', prefix .. 'id')
