# What `.ci/run` and `.ci/full` share.

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}"
# Each build runs once, so caches for the next one and debug information cost more than they bring.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=none CARGO_PROFILE_RELEASE_DEBUG=none

# Runs a command under a heading, and prints its time: step <title> <command...>
step() {
    local title=$1 from=$SECONDS
    shift
    printf '\n=== %s\n    %s\n' "$title" "$*"
    "$@"
    printf '=== %s: ok, %d s (%d s so far)\n' "$title" "$((SECONDS - from))" "$SECONDS"
}
