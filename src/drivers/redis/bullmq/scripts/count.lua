-- Returns the numbers of ready, delayed, active and failed jobs. A delayed job that is due counts as ready.
if is_missing() then return nil end
local due = call('ZCOUNT', prefix .. 'delayed', '-inf', LAST_DUE)
return {
  call('LLEN', prefix .. 'wait') + call('LLEN', prefix .. 'paused') + call('ZCARD', prefix .. 'prioritized') + due,
  call('ZCARD', prefix .. 'delayed') - due + call('ZCARD', prefix .. 'waiting-children'),
  call('LLEN', prefix .. 'active'),
  call('ZCARD', prefix .. 'failed'),
}
