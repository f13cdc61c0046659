-- Adds a job, and returns its id. `ARGV` has the arguments of `add` from the name on.
if is_missing() then return nil end
local id
-- After a restore or a manual reset, the counter can be behind the jobs.
repeat id = tostring(call('INCR', prefix .. 'id')) until not exists(prefix .. id)
add(open(prefix), id, unpack(ARGV))
return id
