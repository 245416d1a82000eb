#!/bin/bash
# A container of test_faults.py: an agent, and a loop that increments the counter while it holds the lease.
set -u

ask() {
    echo "$HOSTNAME $LEASEHOLD_TOKEN $*" >&3 && read -r answer <&3 && [ "$answer" != refused ]
}

if [ "${1:-}" = increment ]; then
    exec 3<>"/dev/tcp/$COUNTER" || exit
    for _ in {1..20}; do
        ask read || exit
        # The counter sends nothing, so this is a pause. A second holder would now read the same value.
        read -rt 0.05 <&3
        ask write $((answer + 1)) || exit
    done
    exit
fi

exec >>"/logs/$HOSTNAME.log" 2>&1
while :; do
    leasehold run counter --as "$HOSTNAME" -- "$0" increment || { echo "run has exited with $?" && /bin/sleep 1; }
done &
exec leasehold agent
