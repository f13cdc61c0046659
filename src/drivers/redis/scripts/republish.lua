-- Adds the message in `ARGV[4]` for this group only. Returns nil if the queue does not exist.
if exists(stream) then return requeue(cmsgpack.unpack(ARGV[4])[2]) end
