-- Adds a job, and returns its id. `ARGV` has the arguments of `add` from the name on.
if is_missing() then return nil end
local id = next_id()
add(open(prefix), id, unpack(ARGV))
return id
