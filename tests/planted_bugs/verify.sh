#!/bin/sh
# Checks the files of ledger.py and unfenced_ledger.rs. A line is late if a line with a larger token precedes it. The ledger must have
# lines, but no late line. The mails may have one for each token.

# Tokens are compared as text, because awk rounds such large numbers. All have the same length.
late_lines() {
    awk -v allowed="$2" '
        ($1 "") >= largest { largest = $1 ""; next }
        ++late[$1] == allowed + 1 { print FILENAME ", line " FNR ": token " $1 " is late"; failed = 1 }
        END { exit failed }' "$1"
}

[ -s ledger ] && late_lines ledger 0 && { [ ! -e mails ] || late_lines mails 1; }
