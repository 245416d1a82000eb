-- KEYS: the fence, the ledger, the ids of its entries. ARGV: the token, the id of the entry.
local token, largest = ARGV[1], redis.call('GET', KEYS[1]) or ''
if #token < #largest or (#token == #largest and token < largest) then return 0 end
redis.call('SET', KEYS[1], token)
if ARGV[2] and redis.call('SADD', KEYS[3], ARGV[2]) == 1 then
  redis.call('RPUSH', KEYS[2], token .. ' ' .. ARGV[2])
end
return 1
