-- Returns `is_own` and `is_exclusive`, which `stream.lua` defines.
if not exists(stream) then return { err = 'NOGROUP no such stream' } end
return { is_own, is_exclusive }
