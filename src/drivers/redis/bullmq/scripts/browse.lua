-- Returns the jobs with the ids in `ARGV`, in the form of `read_failed`.
local jobs = {}
for index, id in ipairs(ARGV) do jobs[index] = read_failed(id) end
return jobs
