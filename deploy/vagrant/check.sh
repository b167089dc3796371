#!/bin/sh
# Checks that a connection to the drill's service lasts five seconds through every running worker.
# It prints PASS or FAIL for each worker, and exits with 1 if one fails.
#
# The service is `web` of README.md with a single replica. All workers but one must then relay the
# connection to another machine, and a short request would not show that they break it later.
set -eu

RECOVERY_TIMEOUT_SECONDS=300
EVENTS=10
EVENT_INTERVAL_MS=500

cd "$(dirname "$0")"

fail() {
    echo "FAIL $1"
    exit 1
}

get() {
    curl --silent --show-error --fail --noproxy '*' --connect-timeout 5 --max-time 60 "$1"
}

address_if_ready() {
    echo "$nodes" | awk -v name="$1" '$1 == name && $2 == "Ready" { print $3 }'
}

# Succeeds if all workers are ready and lead to the same task, and sets $task_node to the node of
# that task. Otherwise, it sets $problem.
has_recovered() {
    problem="clusterctl cannot list the nodes"
    nodes=$(clusterctl node ls --format '{{.Name}} {{.Status}} {{.Address}}') || return 1
    first_page=
    for worker in $workers; do
        address=$(address_if_ready "$worker")
        problem="$worker is not ready"
        [ -n "$address" ] || return 1
        problem="the service does not answer through $worker"
        page=$(get "http://$address/" 2>/dev/null) || return 1
        problem="more than one task answers, but the service must have a single replica"
        [ "$page" = "${first_page:=$page}" ] || return 1
    done
    task_node=$(echo "$first_page" | sed -n 's/^node //p')
}

# Vagrant knows which workers have power. The cluster may not have noticed a change yet.
machines=$(vagrant status --machine-readable) || fail "\`vagrant status\` failed: $machines"
workers=$(echo "$machines" | awk -F , '$2 ~ /^worker-/ && $3 == "state" && $4 == "running" { print $2 }')
[ -n "$workers" ] || fail "no worker is running"

deadline=$(($(date +%s) + RECOVERY_TIMEOUT_SECONDS))
reported=
until has_recovered; do
    [ "$(date +%s)" -lt "$deadline" ] || fail "after $RECOVERY_TIMEOUT_SECONDS s, $problem"
    [ "$problem" = "$reported" ] || echo "waiting: $problem" >&2
    reported=$problem
    sleep 2
done

# Each worker gets one attempt: a retry could hide a broken connection.
status=0
for worker in $workers; do
    path="relayed to $task_node"
    [ "$worker" != "$task_node" ] || path="runs the task"
    url="http://$(address_if_ready "$worker")/events?count=$EVENTS&ms=$EVENT_INTERVAL_MS"
    received=$(get "$url" | grep -c '^data: ') || true
    result=PASS
    if [ "$received" -ne "$EVENTS" ]; then
        result=FAIL
        status=1
    fi
    echo "$result $worker ($path): $received of $EVENTS events"
done
exit $status
