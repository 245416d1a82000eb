#!/usr/bin/env bash
# Runs five peers under `leasehold chaos exec`, and checks that they finish every task that they have accepted.
#
#   chaos.sh PROGRAM [FLAG OF CHAOS EXEC...]
#
# Run it in an empty directory. It needs curl and sqlite3.
set -eu

# The faults go on for longer than the tasks come, so that the peers can finish all tasks.
TASKS_FOR=60
FAULTS_FOR=90s

# chaos exec gives each host a complete list of the agents. These peers have only hints.
peer() {
    IFS=, read -ra hints <<<"$LEASEHOLD_DISCOVER"
    unset LEASEHOLD_DISCOVER LEASEHOLD_EXPECT
    export LEASEHOLD_LISTEN=0.0.0.0:7100
    exec "$1" tasks.db "$HOSTNAME:8000" "${hints[@]}"
}

# Adds the task with this number at one of the peers, and notes it if it was accepted.
add() {
    curl --silent --fail --max-time 1 -X PUT -d "input $1" -o /dev/null "http://replica-$(($1 % 5 + 1)):8000/tasks/$1" &&
        echo "$1" >>accepted
}

client() {
    until leasehold init || leasehold status; do sleep 1; done
    until add 0; do sleep 1; done

    number=0 end=$(($(date +%s) + TASKS_FOR))
    while [ "$(date +%s)" -lt $end ]; do
        number=$((number + 1))
        add $number &
        sleep 0.2
    done
    exec sleep infinity
}

check() {
    sqlite3 -bail tasks.db >faults <<'SQL'
CREATE TEMP TABLE accepted (key TEXT);
.import --schema temp accepted accepted
SELECT 'only ' || count(*) || ' tasks were stored' FROM task HAVING count(*) < 20;
SELECT 'task ' || key || ' is lost' FROM accepted EXCEPT SELECT 'task ' || key || ' is lost' FROM task;
SELECT 'task ' || key || ' lacks its result; its last token is ' || worker_token FROM task WHERE result IS NOT upper(input);
SELECT 'a former writer has written, with token ' || writer_token FROM task
    WHERE writer_token < (SELECT writer_token FROM task t WHERE t.id = task.id - 1);
SQL
    sqlite3 tasks.db "SELECT count(*) || ' tasks, ' || sum(attempts) || ' attempts, ' || count(DISTINCT writer_token) || ' writers' FROM task"
    ! grep . faults
}

case ${1:?give the path of the program task-queue} in
peer | client | check) "$@" ;;
*)
    [ ! -e tasks.db ] || { echo "tasks.db is from an earlier run; use an empty directory" >&2 && exit 2; }
    program=$1 && shift
    export LEASEHOLD_CLUSTER_NAME=task-queue SCRIPT="$0"
    # shellcheck disable=SC2016 # the shell of each command expands the variable
    exec leasehold chaos exec --replicas 5 --restart --for $FAULTS_FOR --service '"$SCRIPT" client' --service-ready true \
        --check '"$SCRIPT" check' "$@" -- "$0" peer "$program"
    ;;
esac
