-- Returns the id for a new job.
local function next_id()
  local id
  -- After a restore or a manual reset, the counter can be behind the jobs.
  repeat id = tostring(call('INCR', prefix .. 'id')) until not exists(prefix .. id)
  return id
end
