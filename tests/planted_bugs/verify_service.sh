#!/bin/sh -e
# Checks the ledger of job.py in this service: it has entries, their tokens never decrease, and no job has two.

case $1 in
postgres) psql -h service -U app -At -F ' ' -c 'SELECT token, id FROM ledger ORDER BY position' postgres ;;
redis) redis-cli -h service LRANGE ledger 0 -1 ;;
esac >./ledger
grep -q . ledger
"$(dirname "$0")/verify.sh"
# An id is that of the job, and perhaps a slash and the number of the attempt.
awk -F '[ /]' 'seen[$2]++ { print "token " $1 ": job " $2 " is repeated"; failed = 1 } END { exit failed }' ledger
