-- Acquires a unit of the semaphore KEYS[1], a sorted set of holders by their time of expiry.
-- ARGV: the holder, the number of units, and the lifetime in ms. ZREM releases the unit.
--
-- It is fair because the server runs requests in the order of their arrival, and uses its own
-- clock: a client whose clock is wrong can't overtake another, or expire another's unit.
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now_ms)
if redis.call('ZCARD', KEYS[1]) >= tonumber(ARGV[2]) then
    return 0
end
return redis.call('ZADD', KEYS[1], now_ms + ARGV[3], ARGV[1])
