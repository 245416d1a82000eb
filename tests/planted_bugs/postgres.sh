#!/bin/sh -e
mkdir -p db
as=
if [ "$(id -u)" = 0 ]; then # PostgreSQL refuses to run as root
    chown postgres db
    as='setpriv --reuid postgres --regid postgres --clear-groups'
fi
[ -e db/PG_VERSION ] || $as initdb --username app --auth trust --no-sync db
echo 'host all all 10.78.0.0/24 trust' >db/pg_hba.conf
exec $as postgres -D db -h 0.0.0.0 -k '' -c dynamic_shared_memory_type=sysv
