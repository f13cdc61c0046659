-- Deletes up to 500 failed jobs, or as many of each other state. Returns 1 if there were none, and the work is done.
ignore_memory_limit()
local found = 0

local function remove_all(ids, step)
  for index = 1, #ids, step do
    remove(ids[index])
    call('DEL', prefix .. ids[index] .. ':lock')
  end
  found = found + #ids
end

if KEYS[2] then
  remove_all(call('ZPOPMIN', KEYS[2], 500), 2)
  if found > 0 then return 0 end
  if exists(KEYS[1]) then return 1 end
else
  -- Parents come first, so that removing their children does not start them.
  for _, set in ipairs({ 'waiting-children', 'delayed', 'prioritized', 'completed' }) do
    remove_all(call('ZPOPMIN', prefix .. set, 500), 2)
  end
  for _, list in ipairs({ 'active', 'wait', 'paused' }) do remove_all(call('RPOP', prefix .. list, 500) or {}, 1) end
  local schedulers = call('ZPOPMIN', prefix .. 'repeat', 500)
  for index = 1, #schedulers, 2 do call('DEL', prefix .. 'repeat:' .. schedulers[index]) end
  if found + #schedulers > 0 then return 0 end
end

local rest = 'events limiter marker meta pc stalled stalled-check windlass:checked metrics:completed ' ..
  'metrics:completed:data metrics:failed metrics:failed:data'
for name in rest:gmatch('%S+') do call('DEL', prefix .. name) end
-- Without the counter, new jobs of Node would overwrite the failed ones.
if not exists(prefix .. 'failed') then call('DEL', prefix .. 'id') end
return 1
