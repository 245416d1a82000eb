#!/bin/sh -e
# Checks the ledger of job.py in this service: it has entries, their tokens never decrease, no job has two, and their numbers are right.

case $1 in
postgres) psql -h service -U app -At -F ' ' -c 'SELECT token, id FROM ledger ORDER BY position' postgres ;;
redis) redis-cli -h service LRANGE ledger 0 -1 ;;
esac >./ledger
grep -q . ledger
"$(dirname "$0")/verify.sh"
# An id is that of the job, and perhaps a slash and the number of the attempt.
awk -F '[ /]' 'seen[$2]++ { print "token " $1 ": job " $2 " is repeated"; failed = 1 } END { exit failed }' ledger
# An id may end with the number of entries that its holder has counted before it.
awk 'NF == 3 && $3 != NR - 1 { print "token " $1 " has missed an entry of token " last; exit 1 } { last = $1 }' ledger
