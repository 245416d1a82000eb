# What `.ci/run` and `.ci/full` share. Each sets ALLOWED_SKIPS, a pattern for the skipped tests that don't fail a step.

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}" PATH=$PATH:/usr/sbin

# Without these programs, some tests of the command line are skipped.
install_test_tools() {
    .ci/need curl ip:iproute2 less openssl python3 rsync {setpriv,unshare}:util-linux
}

names=()
declare -A covers commands
# define <name> <what it covers> <command...>
define() {
    names+=("$1")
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

# Runs each step under a heading, and prints its time.
run_steps() {
    local name from
    log=$(mktemp)
    trap 'rm -f "$log"' EXIT

    for name; do
        from=$SECONDS
        printf '\n=== %s: %s\n' "$name" "${covers[$name]}"
        (eval "${commands[$name]}") </dev/null 2>&1 | tee "$log"

        if grep -aF '*** SKIPPED' "$log" | grep -avE "$ALLOWED_SKIPS" >&2; then
            echo "the step $name has skipped these tests; provide what they need" >&2
            exit 1
        fi
        printf '=== %s: ok, %d s\n' "$name" "$((SECONDS - from))"
    done
    printf '\n.ci/%s passed in %d s.\n' "$(basename "$0")" "$SECONDS"
}
