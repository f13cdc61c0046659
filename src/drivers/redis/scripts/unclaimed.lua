-- A publisher that starts first creates the stream. Then it has no group, and entries of the standard format.
local function is_unclaimed()
  if next(groups) then return false end
  local entry = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  for i = 1, entry and #entry[2] or 0, 2 do
    if entry[2][i] == 'body' then return true end
  end
  return not entry
end
