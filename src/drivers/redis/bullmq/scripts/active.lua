-- Returns the ids of up to `ARGV[1]` active jobs, each with the time of its start, the earliest first.
if is_missing() then return nil end
local ids, jobs = call('LRANGE', prefix .. 'active', -ARGV[1], -1), {}
for index = #ids, 1, -1 do
  jobs[#jobs + 1] = { ids[index], tonumber(call('HMGET', prefix .. ids[index], 'processedOn')[1]) or false }
end
return jobs
