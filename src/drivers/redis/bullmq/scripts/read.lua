-- Returns the id and the fields of a job, in the order of `Stored`, and their size. Nil if the job does not exist.
local function read(id)
  local job = redis.pcall(
    'HMGET', prefix .. id, 'name', 'data', 'opts', 'atm', 'ats', 'stc', 'rjk', 'defa', 'stacktrace', 'windlass:id',
    'windlass:properties', 'windlass:base64', 'timestamp', 'windlass:retryAt'
  )
  if not (job[1] or job[2] or job[3]) then return nil, 0 end
  local size = #(job[2] or '') + #(job[11] or '')
  table.insert(job, 1, id)
  return job, size
end
local STARTS, SCHEDULER = 6, 8

-- Returns a job of the set `failed`, and the fields of `Failure`. If only its id is left, the job has no fields.
local function read_failed(id)
  local job, size = read(id)
  if not job then return { { id }, {} }, 0 end
  local fields = { 'failedReason', 'finishedOn', 'windlass:cause', 'windlass:failedOn', 'windlass:attempt' }
  return { job, call('HMGET', prefix .. id, unpack(fields)) }, size
end
