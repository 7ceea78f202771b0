# A minimal client for etcd's HTTP/JSON API in bash and curl, sourced by the four examples.
#
# Keys and values are base64-encoded and numbers are strings. No value contains a quote or a brace,
# so grep is enough to parse responses. Prefer jq if it is available.

# Split "http://a:2379,http://b:2379" into an array.
IFS=, read -ra ENDPOINTS <<<"${1:-}"
next_endpoint() { ENDPOINTS=("${ENDPOINTS[@]:1}" "${ENDPOINTS[0]}"); }

encode() { printf %s "$1" | base64 | tr -d '\n'; }
decode() { printf %s "$1" | base64 -d; }

# Prints the encoded range_end for an ASCII prefix: the prefix with its last byte incremented.
prefix_end() {
    local last
    printf -v last '\\x%x' $(($(printf %d "'${1: -1}") + 1))
    printf '%s%b' "${1%?}" "$last" | base64 | tr -d '\n'
}

# field NAME: prints the first field with that name in the JSON on standard input, if any.
field() { { grep -oE "\"$1\": ?\"[^\"]*\"" || true; } | head -n 1 | cut -d '"' -f 4; }

# post PATH BODY [CURL OPTIONS]: sends a request at most once and prints the response. Tries the
# next endpoint only if curl failed to connect (exit code 7), because after any other failure the
# server may have applied the request.
post() {
    local endpoint code=7
    for endpoint in "${ENDPOINTS[@]}"; do
        code=0
        curl --silent --show-error --fail-with-body --no-buffer --connect-timeout 5 \
            "$endpoint$1" --data "$2" "${@:3}" || code=$?
        [ "$code" = 7 ] || break
    done
    return "$code"
}

# retry PATH BODY [CURL OPTIONS]: like post, but retries transient errors. Use it only for requests
# that are safe to repeat.
retry() {
    local response
    until response=$(post "$@"); do
        # Retry only gRPC codes 14 (Unavailable) and 4 (DeadlineExceeded).
        if [ -n "$response" ] && ! grep -qE '"code": ?(14|4)[,}]' <<<"$response"; then
            printf '%s\n' "$response" >&2
            return 1
        fi
        next_endpoint
        sleep 1
    done
    printf '%s\n' "$response"
}

# stream PATH BODY: prints a streaming response, one JSON value per line, until the connection
# closes. Requiring a leader makes a partitioned member close the stream instead of leaving it idle.
stream() { post "$1" "$2" --header 'Grpc-Metadata-hasleader: true'; }

# grant TTL: grants a lease and prints its ID. If a response is lost, the unused lease expires, so
# retrying is safe.
grant() { retry /v3/lease/grant "{\"TTL\":\"$1\"}" --max-time 5 | field ID; }

# renew LEASE TTL: sends one keepalive. Fails if the lease does not exist, or if it may have expired
# because there was no response for TTL seconds.
renew() {
    local since=$SECONDS response
    until response=$(post /v3/lease/keepalive "{\"ID\":\"$1\"}" --max-time 5); do
        ((SECONDS - since < $2)) || return 1
        next_endpoint
        sleep 1
    done
    # A response without a TTL means that the lease does not exist.
    [ -n "$(field TTL <<<"$response")" ]
}

# keep_alive LEASE TTL: renews until the lease is gone.
keep_alive() { while renew "$1" "$2"; do sleep $(($2 / 3)); done; }

# revoke LEASE: revokes a lease and deletes its keys. Errors are ignored because the lease may have
# expired or been revoked by an earlier attempt.
revoke() { retry /v3/lease/revoke "{\"ID\":\"$1\"}" --max-time 5 >/dev/null || true; }
