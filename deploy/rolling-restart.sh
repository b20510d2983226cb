#!/bin/sh
# Restarts the nodes of a cluster one at a time. The package installs it as
# callring-rolling-restart.
set -eu

usage() {
    cat <<'END'
Usage: callring-rolling-restart [OPTION]... [HOST]...

Restarts callring on each HOST in turn, or on this machine if there is none. Before and after
each restart, it waits until all members are alive and all calls have their replicas.

A node with audio streams or conference rooms is drained first, until they end or --timeout has
passed. The rest then move to a node that has been restarted. No such node exists at the start,
so the member with the fewest streams goes first. No stream moves twice: a node that has
received some goes last, and is not restarted until they have ended, however long that takes.

  --restart COMMAND   what to run on each host (default: systemctl restart callring)
  --ssh COMMAND       how to run a shell command on a host (default: ssh)
  --timeout SECONDS   how long each other wait may take (default: 300)

Exits with 0 if every node has restarted, 1 at the first failure, and 2 for a usage error.
END
}

fail() { # EXIT-CODE MESSAGE
    printf 'callring-rolling-restart: %s\n' "$2" >&2
    exit "$1"
}

on_host() { # SHELL-COMMAND
    if [ -z "$host" ]; then
        sh -c "$1"
    else
        # shellcheck disable=SC2086 # the command may have options
        $ssh "$host" "$1"
    fi </dev/null
}

# Sets $callring to a command that may query the host's node, and fails if there is none. A user
# other than root and the node's own needs a token or sudo.
find_callring() {
    callring=callring
    problem=$(on_host "$callring status --json" 2>&1 >/dev/null) && return
    callring='sudo -n callring'
    case $problem in
    *token*) on_host "$callring status --json" >/dev/null ;;
    *) return 1 ;;
    esac
}

# Succeeds if the cluster can lose a node, and sets $members and $incarnation. Otherwise it sets
# $problem. jq succeeds on empty input, so only an explicit "ready" counts.
cluster_is_ready() { # MINIMUM-MEMBERS INCARNATION-THAT-MUST-BE-GONE
    if ! report=$(on_host "$callring status --json && $callring members --json"); then
        problem="the node does not respond"
        return 1
    fi
    problem=$(printf '%s' "$report" | jq -rs --argjson minimum "$1" --arg old "$2" \
        --arg drained "$has_drained" '
        .[0] as $status
        | [.[1][] | select(.state != "left")] as $members
        | [$members[] | select(.state != "alive" or .calls_owned == null
            or (.draining and ($drained == "" or .name != $status.name)))] as $absent
        | ($members[] | select(.name == $status.name) | .incarnation | tostring) as $incarnation
        | if $incarnation == $old then "the node has not restarted"
          elif $absent != [] then "down or draining: \($absent | map(.name) | join(", "))"
          elif ($members | length) < $minimum then "\($members | length) of \($minimum) members"
          elif $status.under_replicated != 0 then "\($status.under_replicated) calls lack replicas"
          elif $status.verdict == "critical" then "the status is critical: \($status.advice[0])"
          else "ready \($members | length) \($incarnation)"
          end') || problem=
    case $problem in
    "ready "*)
        incarnation=${problem##* }
        members=${problem#ready }
        members=${members% *}
        ;;
    "") problem="callring status printed no valid report" && return 1 ;;
    *) return 1 ;;
    esac
}

node_can_stop() {
    cluster_is_ready "$members" "" && problem=$(on_host "$callring safe-to-stop" 2>&1)
}

# Sets $streams to one line for each audio stream and room participant at the host, and
# $stream_count to their number. The count is empty if the host is an edge node or the only member,
# because waiting for its streams would gain nothing.
find_streams() {
    problem="the node cannot list the audio streams"
    report=$(on_host "$callring status --json && $callring members --json &&
        $callring calls --json --limit 10000") || return 1
    streams=$(printf '%s' "$report" | jq -rs '
        .[0].name as $name
        | [.[1][] | select(.state == "alive" and .role != "edge") | .name] as $hosts
        | if $hosts == [$name] or all($hosts[]; . != $name) then "exempt"
          else .[2][] | .key as $key | .streams[]? | select(.member == $name)
              | "  call \($key), leg \(.leg): \(.url)"
          end') || return 1
    stream_count=
    [ "$streams" = exempt ] || stream_count=$(printf '%s' "$streams" | grep -c . || true)
}

# Succeeds if the host has streams that this run has moved, and sets $moved_here to their lines.
has_moved_streams() {
    wait_until "not restarted" find_streams
    moved_here=
    [ "${stream_count:-0}" -gt 0 ] && [ -n "$moved" ] || return 1
    moved_here=$(printf '%s\n' "$streams" | grep -F -e "$moved")
}

# A second move would cost a bot its conversation again. The node serves as usual meanwhile.
wait_for_moved_streams() {
    has_moved_streams || return 0

    echo "$label: waiting for the end of the streams that have moved once already:"
    printf '%s\n' "$moved_here" | sed '21s/.*/  .../; 21q'
    echo "$label: to move them again instead, interrupt this and run it for the remaining hosts"
    while has_moved_streams; do
        sleep 1
    done
}

# Adds the call and leg of each of the host's streams to the lines of $moved.
note_moved_streams() {
    wait_until "not restarted" find_streams
    moved=$(printf '%s\n%s\n' "$moved" "$streams" | sed -n 's/^\(  call [^ ]* leg [^:]*:\).*/\1/p')
}

wait_for_streams() {
    wait_until "not restarted" find_streams
    [ "${stream_count:-0}" -gt 0 ] || return 0

    echo "$label: waiting up to $timeout s for audio streams and room participants: $stream_count"
    printf '%s\n' "$streams" | sed '21s/.*/  .../; 21q'
    has_drained=1
    on_host "$callring drain --timeout $timeout" ||
        echo "$label: the remaining streams and rooms move to another node"
}

# A node that was drained but not restarted must accept calls again.
cancel_drain() {
    [ -z "$has_drained" ] || on_host "$callring undrain" ||
        echo "$label: cannot cancel the drain; if the node runs, use callring undrain there" >&2
}

wait_until() { # FAILURE-MESSAGE COMMAND...
    message=$1 deadline=$(($(date +%s) + timeout))
    shift
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || fail 1 "$label: $message: $problem"
        sleep 1
    done
}

restart='systemctl restart callring' ssh=ssh timeout=300
while [ $# -gt 0 ]; do
    case $1 in
    -h | --help) usage && exit ;;
    --restart | --ssh | --timeout) [ -n "${2:-}" ] || fail 2 "$1 needs a value" ;;
    -*) fail 2 "unknown option $1; see --help" ;;
    *) break ;;
    esac
    case $1 in
    --restart) restart=$2 ;;
    --ssh) ssh=$2 ;;
    --timeout) timeout=$2 ;;
    esac
    shift 2
done
case $timeout in
*[!0-9]* | 0* | ??????*) fail 2 "--timeout must be from 1 to 99999 seconds, not $timeout" ;;
esac
for host in "$@"; do
    case $host in
    "" | -*) fail 2 "\"$host\" is not a host; options come before the hosts" ;;
    esac
done
command -v jq >/dev/null || fail 1 "jq is not installed"
[ $# -gt 0 ] || set -- ""

# A mistyped host or a stopped node is found before anything is restarted.
for host in "$@"; do
    find_callring ||
        fail 1 "${host:-this machine}: no node responds; nothing was restarted: $problem"
done

# $first is set if a later member has fewer streams than the first one.
members=1 has_drained='' first='' fewest=''
for host in "$@"; do
    [ "$fewest" != 0 ] || break
    label=${host:-this machine}
    find_callring || fail 1 "$label: not restarted: $problem"
    wait_until "not restarted" cluster_is_ready "$members" ""
    wait_until "not restarted" find_streams
    if [ -z "$fewest" ]; then
        fewest=$stream_count
    elif [ -n "$stream_count" ] && [ "$stream_count" -lt "$fewest" ]; then
        first=$host fewest=$stream_count
    fi
done
if [ -n "$first" ]; then
    echo "$first: goes first, because it has the fewest audio streams and room participants"
    for host in "$@"; do
        shift
        [ "$host" = "$first" ] || set -- "$@" "$host"
    done
    set -- "$first" "$@"
fi

trap cancel_drain EXIT
trap 'exit 1' HUP INT TERM
moved='' unvisited=$#
while [ $# -gt 0 ]; do
    host=$1 label=${1:-this machine} unvisited=$((unvisited - 1))
    shift
    find_callring || fail 1 "$label: not restarted: $problem"
    if [ "$unvisited" -gt 0 ] && has_moved_streams; then
        echo "$label: goes last, because it has streams that have moved once already"
        set -- "$@" "$host"
        continue
    fi

    wait_for_moved_streams
    wait_until "not restarted" node_can_stop
    wait_for_streams
    if [ -n "$has_drained" ]; then
        note_moved_streams
        # Another member may have failed during the wait.
        wait_until "not restarted" node_can_stop
    fi
    echo "$label: restarting"
    on_host "$restart" || fail 1 "$label: \"$restart\" failed"
    wait_until "the cluster has not recovered" cluster_is_ready "$members" "$incarnation"
    has_drained=''
    echo "$label: restarted; members alive: $members"
done
