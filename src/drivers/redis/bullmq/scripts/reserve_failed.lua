-- Reserves failed jobs for one source. They stay in the set `failed`, and BullMQ programs can still change them.
-- `ARGV` has the limit in bytes, the lease, the token and the ids. Returns the jobs, and how many ids it has looked at.
local bytes, lease, token, jobs = tonumber(ARGV[1]), ARGV[2], ARGV[3], {}
ignore_memory_limit()
for at = 4, #ARGV do
  local id = ARGV[at]
  local score = call('ZSCORE', prefix .. 'failed', id)
  if score and call('SET', prefix .. id .. ':windlass', token .. ' ' .. score, 'NX', 'PX', lease) then
    local job, size = read_failed(id)
    jobs[#jobs + 1], bytes = job, bytes - size
    if bytes <= 0 then return { jobs, at - 3 } end
  end
end
return { jobs, #ARGV - 3 }
