-- Wakes the sources that wait for entries. Leaves no key behind for a deleted queue.
if group_count then announce(signal, stream, now) end
