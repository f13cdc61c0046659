-- Returns a text with the order of the ids. Their parts are too large for the numbers of Lua.
local function sortable(id)
  return (string.gsub(id, '%d+', function(part) return string.rep('0', 20 - #part) .. part end))
end
