# What `.ci/run` and `.ci/full` share. Each sets ALLOWED_SKIPS, a pattern for the skipped tests that don't fail a step.

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}" PATH=$PATH:/usr/sbin

# Incremental caches take long to write, and pay only after an edit. So only a target folder that has some gets more.
compgen -G "${CARGO_TARGET_DIR:-target}/*/incremental/*" >/dev/null || export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

# Without these programs, some tests of the command line are skipped.
install_test_tools() {
    .ci/need curl ip:iproute2 less openssl python3 rsync {setpriv,unshare}:util-linux
}

# For `time`, here and in `.ci/timed`. It counts the processes that somebody has waited for.
export TIMES='%0R s; CPU time %0U s user, %0S s system'

names=()
present_lane=main
declare -A covers commands lanes

# Puts the steps that are defined from now on into this lane.
lane() {
    present_lane=$1
}

# define <name> <what it covers> <command...>
define() {
    names+=("$1")
    lanes[$present_lane]+=" $1"
    covers[$1]=$2
    commands[$1]=$(printf '%s\n' "${@:3}")
}

# Answers `--list`, and refuses unknown steps.
check_arguments() {
    local name
    if [ "${1:-}" = --list ]; then
        for name in "${names[@]}"; do
            printf '%-20s %s\n' "$name" "${covers[$name]}"
            [ "${2:-}" != --commands ] || echo "    ${commands[$name]//$'\n'/$'\n    '}"
        done
        exit
    fi
    for name; do
        [ -n "$name" ] && [ -n "${commands[$name]:-}" ] ||
            { echo "there is no step \"$name\"; \`.ci/$(basename "$0") --list\` shows all" >&2; exit 2; }
    done
}

# Runs each step under a heading, and prints its times. Only the log of a step that has failed stays in `logs`.
run_steps() {
    local name skipped
    for name; do
        [ ! -e "$logs/.stop" ] || return 0
        printf '\n=== %s: %s\n' "$name" "${covers[$name]}"
        (TIMEFORMAT="=== $name: $TIMES" && time (eval "${commands[$name]}")) </dev/null 2>&1 | tee "$logs/$name"

        if skipped=$(grep -aF '*** SKIPPED' "$logs/$name" | grep -avE "$ALLOWED_SKIPS"); then
            printf '%s\n' "$skipped" "the step $name has skipped these tests; provide what they need" | tee -a "$logs/$name" >&2
            exit 1
        fi
        rm "$logs/$name"
    done
}

# run_lane <lane> <niceness>
# After a failure, the other lane ends its present step and starts no further one. So nothing is killed, or left behind.
run_lane() (
    trap '[ $? = 0 ] || touch "$logs/.stop"' EXIT
    # Without root, this fails if the whole run is already nicer.
    [ "$2" = 0 ] || renice -n "$2" -p "$BASHPID" >/dev/null || true
    read -ra steps <<<"${lanes[$1]}"
    run_steps "${steps[@]}"
)

# run_lanes <lane> <second lane> [niceness of the second lane]
# Runs two lanes at once, and marks the lines of the second. They are a pipeline, because jobs of `&` would ignore Ctrl-C.
run_lanes() {
    { run_lane "$1" 0 >&3 3>&- | run_lane "$2" "${3:-0}" 2>&1 3>&- | sed -u 's/^/  | /'; } 3>&1
}

# Repeats the end of a failed step, because the other lane may have buried it.
finish() {
    local status=$? log
    for log in "$logs"/*; do
        [ -e "$log" ] || continue
        printf '\n=== %s: FAILED; the end of its output:\n' "${log##*/}"
        tail -n 50 "$log"
    done
    rm -rf "$logs"
    exit "$status"
}

report_success() {
    times >"$logs/.times"
    printf '\n.ci/%s passed in %d s. CPU time, user and system: %s\n' "$(basename "$0")" "$SECONDS" "$(tail -n 1 "$logs/.times")"
}

logs=$(mktemp -d)
trap finish EXIT
