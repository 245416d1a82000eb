# What `.ci/run` and `.ci/full` share. Each of them has a function `run_named`, which runs the command of a step.

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}"

names=()
declare -A covers commands
# define <name> <what it covers> <command>
define() {
    names+=("$1")
    covers[$1]=$2
    commands[$1]=$3
}

# Answers `--list`, and refuses unknown steps.
check_arguments() {
    local name
    if [ "${1:-}" = --list ]; then
        for name in "${names[@]}"; do printf '%-20s %s\n' "$name" "${covers[$name]}"; done
        exit
    fi
    for name; do
        [ -n "$name" ] && [ -n "${commands[$name]:-}" ] ||
            { echo "there is no step \"$name\"; \`.ci/$(basename "$0") --list\` shows all" >&2; exit 2; }
    done
}

# Runs each step under a heading, and prints its time.
run_steps() {
    local name from
    for name; do
        from=$SECONDS
        printf '\n=== %s: %s\n' "$name" "${covers[$name]}"
        run_named "$name"
        printf '=== %s: ok, %d s (%d s so far)\n' "$name" "$((SECONDS - from))" "$SECONDS"
    done
}
