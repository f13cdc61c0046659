-- Adds a job unless its deduplication id is in use, as BullMQ does for the option `deduplication` with a `ttl`. `ARGV`
-- has that id, the time in milliseconds, and the arguments of `add` from the name on. Returns the id of the job, or
-- `duplicate`.
if is_missing() then return nil end
local queue, name, ttl = open(prefix), ARGV[1], ARGV[2]
local holder = prefix .. 'de:' .. name
local id, first = next_id(), call('GET', holder)

if first then
  -- A key without a time ends with its job, but can outlast it after a loss of data.
  if call('PTTL', holder) ~= -1 or exists(prefix .. first) then
    emit(queue, 'deduplicated', 'jobId', first, 'deduplicationId', name, 'deduplicatedJobId', id)
    return 'duplicate'
  end
  call('DEL', holder, prefix .. 'dn:' .. name)
end

-- A script that fails is not undone. So the key follows the job, and this shows first that the user may set it.
call('SET', holder, id, 'PX', ttl, 'XX')
add(queue, id, unpack(ARGV, 3))
call('SET', holder, id, 'PX', ttl)
return id
