-- Returns `is_exclusive`. For the stream and for the retries, also returns the last delivered entry, and up to `ARGV[4]`
-- entries whose lease is over. Last, returns true for a keyed queue. Changes nothing.
if not exists(stream) then return NO_STREAM end
local found = { { '0-0', {} }, { '0-0', {} } }
for index, key in ipairs(lanes()) do
  local state, returning = groups_of(key)[group], {}
  for _, id in ipairs(state and expired(key, state, ARGV[4]) or {}) do
    local message = find(key, id, 1)
    if message then returning[#returning + 1] = { id, fields_of(message) } end
  end
  found[index] = { state and state.last or '0-0', returning }
end
return { is_exclusive, found[1], found[2], exists(limit_key) }
