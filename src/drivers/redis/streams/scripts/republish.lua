-- Adds an entry for this group only, with the names and values from `ARGV[4]` on. Returns nil if the queue does not exist.
if exists(stream) then return redis.call('XADD', lane_for_copies(), 'NOMKSTREAM', '*', unpack(ARGV, 4)) end
