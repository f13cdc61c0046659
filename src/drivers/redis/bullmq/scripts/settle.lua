-- Settles active jobs. `ARGV` has the lease, the default for `removeOnComplete`, and a step for each job. A step has the id, the token
-- or an empty text for that of the previous step, the action, and the `FIELDS` of the action.
--
-- Returns `done`, `stale` or an error for each. A job keeps its lock until it is in its next state. A parent that cannot
-- complete stays active, and gets `unfinished child` or `failed child`.
local lease, kept_completed = ARGV[1], tonumber(ARGV[2])
local queue, active, has_finished = open(prefix), prefix .. 'active', false
ignore_memory_limit()

-- `move` needs this command to undo a failure. If the user has lost it, the script must end before a job is in no list.
call('RPUSH', prefix .. 'windlass:nothing', '')
call('DEL', prefix .. 'windlass:nothing')

local actions = {}

function actions.fail(step, job)
  report_failure(job.key, step.text)
  call('HSET', job.key, 'stacktrace', step.stack, 'windlass:cause', step.cause, 'windlass:failedOn', now)
  call('HDEL', job.key, 'defa', 'windlass:retryAt')
  local outcome = { state = 'failed', field = 'failedReason', value = step.text, attempts = step.attempts }
  outcome.rule = step.is_removed == '1' or job.options.removeOnFail
  finish(queue, step.id, outcome, job.deduplication)
  if tonumber(step.attempts) >= (tonumber(job.options.attempts) or 0) then
    emit(queue, 'retries-exhausted', 'jobId', step.id, 'attemptsMade', step.attempts)
  end
  has_finished = true
end

function actions.complete(step, job)
  report_result(job.key, step.text)
  local outcome = { state = 'completed', field = 'returnvalue', value = step.text, attempts = step.attempts }
  outcome.rule = job.options.removeOnComplete
  if outcome.rule == nil then outcome.rule = kept_completed or job.is_ours end
  finish(queue, step.id, outcome, job.deduplication)
  has_finished = true
end

function actions.retry(step, job)
  call('HSET', job.key, 'atm', step.attempts)
  call('HDEL', job.key, 'windlass:retryAt')
  if step.stack ~= '' then call('HSET', job.key, 'failedReason', step.text, 'stacktrace', step.stack) end
  if step.delay == '0' then return enqueue(queue, step.id, job.options.lifo == true, 'active') end
  call('HSET', job.key, 'delay', step.delay)
  postpone(queue, step.id, tonumber(step.delay))
end

-- Stores the retry that waits in the consumer, if there is one. The write must not bring back a deleted job.
local function store_waiting(step)
  local key = prefix .. step.id
  if step.due ~= '' and exists(key) then call('HSET', key, 'atm', step.attempts, 'windlass:retryAt', step.due) end
end

function actions.requeue(step)
  store_waiting(step)
  enqueue(queue, step.id, true, 'active')
end

-- Moves a job from the active list to its next state. Returns false if it was not in that list: a Node.js program can
-- move a job without its token, as with `moveToDelayed`, and that leaves the lock behind.
local function move(step, job)
  if call('LREM', active, -1, step.id) == 0 then return false end
  local is_moved, problem = pcall(actions[step.action], step, job)
  if is_moved then return true end
  call('RPUSH', active, step.id)
  error(problem, 0)
end

local function settle(step)
  local key = prefix .. step.id
  if call('GET', key .. ':lock') ~= step.token then return 'stale' end
  if step.action == 'extend' then
    call('PEXPIRE', key .. ':lock', lease)
    store_waiting(step)
    return 'done'
  end
  local fields, result = call('HMGET', key, 'opts', 'deid', 'windlass:id', 'name'), 'stale'
  if not (fields[1] or fields[4]) then
    call('LREM', active, -1, step.id)
  elseif step.action == 'complete' and is_blocked(key) then
    return exists(key .. ':dependencies') and 'unfinished child' or 'failed child'
  else
    local job = { key = key, options = decode(fields[1]), deduplication = fields[2], is_ours = fields[3] ~= false }
    if move(step, job) then result = 'done' end
  end
  call('DEL', key .. ':lock')
  return result
end

local FIELDS = {
  complete = { 'attempts', 'text' },
  extend = { 'attempts', 'due' },
  fail = { 'attempts', 'text', 'stack', 'cause', 'is_removed' },
  requeue = { 'attempts', 'due' },
  retry = { 'attempts', 'delay', 'text', 'stack' },
}

local steps, results, at, token = {}, {}, 3, nil
while ARGV[at] do
  if ARGV[at + 1] ~= '' then token = ARGV[at + 1] end
  local step = { id = ARGV[at], token = token, action = ARGV[at + 2] }
  for index, name in ipairs(FIELDS[step.action]) do step[name] = ARGV[at + 2 + index] end
  steps[#steps + 1], at = step, at + 3 + #FIELDS[step.action]
end

local function try(index)
  local _, result = pcall(settle, steps[index])
  results[index] = type(result) == 'table' and result.err or result
end

-- Each requeued job goes to the front, so the last one starts.
for index = #steps, 1, -1 do
  if steps[index].action == 'requeue' then try(index) end
end
for index = 1, #steps do
  if steps[index].action ~= 'requeue' then try(index) end
end

if queue.concurrency then wake(queue) end
if has_finished and call('EXISTS', prefix .. 'wait', active, prefix .. 'prioritized') == 0 then emit(queue, 'drained') end
return results
