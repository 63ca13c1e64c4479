-- Extends holds, and creates none. KEYS: 1 itself, then the locks. ARGV: for each `t1:<owner>:`, its ballot (0: any), the term
-- Answers for each how long it lasts now, or 0; nothing while it does not vote
-- Called without holds in the handshake, to load the script.
if #KEYS == 1 or not run or now < ready then return {} end
local there, found = {}, call('MGET', unpack(KEYS, 2))
for place = 2, #KEYS do
  local owner, ballot, term = unpack(ARGV, place * 3 - 5, place * 3 - 3)
  local held, left = found[place - 1], 0
  if is_of(held, owner) and ballot_of(held) >= number_of(ballot) then
    left = call('PTTL', KEYS[place])
    if left < number_of(term) then
      call('PEXPIRE', KEYS[place], term)
      left = number_of(term)
    end
  end
  there[place - 1] = left
end
return there
