# Helpers for scripts that run third-party tests against oxetcd. Set $server, then source this file.
# It defines $work, $etcdctl and the functions below. On exit, it stops the members and removes
# $work.
work=$(mktemp -d)
etcdctl=$(dirname "$server")/etcdctl
pids=
trap 'for pid in $pids; do kill "$pid" 2>/dev/null || true; done; rm -rf "$work"' EXIT

# Pick 14 free ports; `url N` prints the URL of the Nth. They are below the ephemeral range because
# some are not bound until minutes later.
ports=$(python3 -c 'import random, socket
all = []
while len(all) < 14:
    s, port = socket.socket(), random.randrange(20000, 32000)
    try: s.bind(("127.0.0.1", port))
    except OSError: continue
    all.append((s, port))
print(*(port for _, port in all))')
port() { echo "$ports" | cut -d" " -f"$1"; }
url() { echo "http://127.0.0.1:$(port "$1")"; }

# start NAME CLIENT-URL PEER-URL FLAG...
start() {
    name=$1 client=$2 peer=$3
    shift 3
    "$server" --name "$name" --data-dir "$work/$name" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" "$@" >"$work/$name.log" 2>&1 &
    pids="$pids $!"
}

# until_true SECONDS COMMAND...
until_true() {
    tries=$(($1 * 5))
    shift
    until "$@" >/dev/null 2>&1; do
        tries=$((tries - 1))
        if [ "$tries" -lt 0 ]; then
            echo "timed out waiting for: $*" >&2
            tail -n 20 "$work"/*.log >&2
            exit 1
        fi
        sleep 0.2
    done
}
