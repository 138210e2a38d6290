# The application of db on host h3 listens on a declared and an undeclared port. Another user listens on a third port.
. "$(dirname "$0")/four_hosts.sh"

init_server
serve 3 "${user[db]}" 5432
serve 3 "${user[batch]}" 7000
document Workload db '{serves: [{name: pg, port: 5432, protocol: tcp}]}' | apply
start_db
await current db

step declared ports and the ports of other users are not reported
await prints 'found no problem' ctl check

step an undeclared port is open, and gets a warning
serve 3 "${user[db]}" 9090
hold outsider 1 0 10.0.0.3 9090
ctl check >check.log
prints '^warning: .*shop/db .*: [^ ]*:9090 \[undeclared-port\]$' cat check.log

step declaring the port removes the warning
document Workload db '{serves: [{name: pg, port: 5432, protocol: tcp}, {name: debug, port: 9090, protocol: tcp}]}' | apply
await prints 'found no problem' ctl check
step done
