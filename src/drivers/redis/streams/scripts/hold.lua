-- Holds a dead letter for `ARGV[5]` milliseconds, or releases it if that is 0. `ARGV[4]` is its key, as `browse.rs` writes
-- it. Returns 1 if it is held now.
--
-- The hold is a key of its own. A forced claim of an entry that was never delivered would let a source receive it twice.
local place, position, hash = string.match(ARGV[4], '^(%a) (%S+) ?(%S*)$')
local key = ({ s = stream, r = retries, d = delayed, o = own_delayed })[place]
local lock = trim_key .. '.held.' .. place .. position .. hash
if ARGV[5] == '0' then
  redis.call('DEL', lock)
  return 0
end

local function is_waiting()
  if hash ~= '' then
    for _, packed in ipairs(redis.call('ZRANGEBYSCORE', key, position, position)) do
      if redis.sha1hex(packed) == hash then return true end
    end
    return false
  end
  local pending = groups_of(key)[group] and redis.call('XPENDING', key, group, position, position, 1)[1]
  return not (pending and lease_left_of(pending) > 0) and redis.call('XRANGE', key, position, position)[1]
end

return is_waiting() and redis.call('SET', lock, '', 'NX', 'PX', ARGV[5]) and 1 or 0
