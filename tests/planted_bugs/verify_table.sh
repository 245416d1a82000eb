#!/bin/sh
# Checks the table that this command prints: its tokens never decrease, no row is repeated, and it has every row of the file
# `acknowledged`. A row is a token and a number.
set -e

"$@" >rows
grep -q . acknowledged || { echo "no row was acknowledged" && exit 1; }
sort --check --unique -k 1,1n -k 2,2n rows
awk 'FILENAME == "rows" { stored[$0]; next }
    !($0 in stored) { print "token " $1 ": the acknowledged row " $2 " is lost"; failed = 1 }
    END { exit failed }' rows acknowledged
