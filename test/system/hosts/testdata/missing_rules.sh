# Checks that every command says so while the agent of db on host h3 cannot install its rules. Another workload's table claims
# the port of db, which the agent cannot know before it has enrolled.
. "$(dirname "$0")/four_hosts.sh"

cause='port 5432 is used by shop/other'
claim='table inet ztmesh/shop/other { set served { type inet_service; elements = { 5432 }; }; }'
release() { on 3 nft delete table inet ztmesh/shop/other; }
ready() { prints '"state": "ready"' ztagent status --data-dir db -o json; }
expect_unprotected() {
    await prints 'shop/db .* unprotected ' ctl status
    prints "shop/db .* lacks its interception rules: .*$cause" ctl status
    prints "interception: +failed, .*$cause" ztagent status --data-dir db
    prints "$cause" ctl check
    lacks '"enforcedRevision": "[1-9]' ctl status -o json
    # Even a change that does not affect the rules is not enforced.
    status=0
    document Grant "$1" "{from: {workloads: [$1]}, to: {services: [db]}}" | ctl apply --merge -f - --timeout 3s >apply.log 2>&1 || status=$?
    [ $status = 4 ] || { echo "apply exited with $status, want 4" && cat apply.log && false; }
    revision=$(ctl status | awk 'NR == 1 {print $2}')
    await prints 'shop/db .* acked .*not in effect yet: interception rules' ctl receipt "$revision"
}
expect_protected() {
    await current db
    await ready
    ctl receipt "$revision" --wait >/dev/null
    lacks interception ztagent status --data-dir db
    lacks 'interception rules' ctl status
}

init_server
serve 3 "${user[db]}" 5432
{
    document Workload db '{serves: [{name: pg, port: 5432, protocol: tcp}]}'
    document Workload web '{}'
    document Workload batch '{}'
} | apply

step a new instance is never current or ready
on 3 nft "$claim"
start_db
never_current() {
    ctl status >status.log
    cat status.log >>statuses.log
    grep -q unprotected status.log
}
await never_current
lacks 'shop/db .* current ' cat statuses.log
expect_unprotected web
prints '"state": "starting"' ztagent status --data-dir db -o json
release
expect_protected

step a running instance loses its rules
on 3 nft "delete table inet ztmesh/shop/db; $claim"
expect_unprotected batch

step it keeps running after a restart
stop db
start_db
await prints "interception: +failed, .*$cause" ztagent status --data-dir db
await prints 'shop/db .* unprotected ' ctl status
release
expect_protected
step done
