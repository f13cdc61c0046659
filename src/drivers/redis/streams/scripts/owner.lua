-- Returns the result of the survey.
if not exists(stream) then return { err = 'NOGROUP no such stream' } end
return { is_own, is_exclusive }
