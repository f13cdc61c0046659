-- Returns the ids of about 1,000 failed jobs whose score is above `ARGV[1]`, and the score of the last one. No job with
-- that score is left out.
if is_missing() then return nil end
local failed = prefix .. 'failed'
local page = call('ZRANGEBYSCORE', failed, '(' .. ARGV[1], '+inf', 'WITHSCORES', 'LIMIT', 0, 1000)
if #page == 0 then return { {}, false } end
return { call('ZRANGEBYSCORE', failed, '(' .. ARGV[1], page[#page]), page[#page] }
