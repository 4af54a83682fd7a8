#!/bin/sh
# Converts the data of the stopped primary to the major version $1 of PostgreSQL. See docs/guides/database.md.
set -eu
old="$(dirname "$(which postgres)")" new="/usr/lib/postgresql/$1/bin"
export ETCDCTL_ENDPOINTS=1.etcd:2379,2.etcd:2379,3.etcd:2379
cd /data
etcdctl endpoint health
if [ -e pg/postmaster.pid ] || { [ -e old ] && [ ! -e converted ]; }; then
    echo "PostgreSQL is running or has crashed, or /data/old is left from an earlier upgrade. Nothing was changed" >&2
    exit 1
fi

# Every step can be repeated after an interruption. The file `converted` shows that pg_upgrade has finished.
if [ ! -e converted ]; then
    [ ! -e pg/global/pg_control.old ] || mv pg/global/pg_control.old pg/global/pg_control
    [ ! -e pg/global/pg_control ] || rm -rf new
    # The options are those of `initdb` in patroni.yml.
    "$new/initdb" --pgdata new --data-checksums --encoding UTF8 --locale C.UTF-8
    "$new/pg_upgrade" --link --old-bindir "$old" --old-datadir pg --new-datadir new
    cp pg/patroni.dynamic.json new
    touch converted
fi
[ -e old ] || mv pg old
[ ! -e new ] || mv new pg

# Patroni must forget the old roles. The new system identifier keeps an empty member from creating another database.
etcdctl del --prefix /service/pg/
etcdctl put /service/pg/initialize "$("$new/pg_controldata" pg | sed -n 's/^Database system identifier: *//p')"
rm converted
