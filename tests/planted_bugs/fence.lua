-- KEYS: {orders}:fence, {orders}:ledger, {orders}:ids. ARGV: the token, the id of the entry.
local token, largest = ARGV[1], redis.call('GET', KEYS[1]) or ''
if largest == '' and redis.call('INFO', 'memory'):find('maxmemory_policy:allkeys') then
  return redis.error_reply('ERR this server may evict the fence; set maxmemory-policy to noeviction')
end
if #token < #largest or (#token == #largest and token < largest) then return 0 end
redis.call('SET', KEYS[1], token)
if ARGV[2] and redis.call('SADD', KEYS[3], ARGV[2]) == 1 then
  redis.call('RPUSH', KEYS[2], token .. ' ' .. ARGV[2])
end
return 1
