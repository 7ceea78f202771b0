# The stage runner and the helpers that .ci/run, .ci/full and .ci/release share.
#
# The stage `some-name` is the function `stage_some_name` in the script that sources this file. Each
# stage runs in its own process, so `set -e` holds in it, and it can be timed out and stopped
# together with its children. A stage gets what it needs through the `need_*` helpers, so any stage
# can run alone.

shopt -s inherit_errexit
script=$(realpath "$0")
cd "$(dirname "$script")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$target/ci/$(basename "$script")-logs
mkdir -p "$logs"

# Make sure that the programs under test are the ones built from this source.
export CARGO_TARGET_DIR=$target
unset OXETCD_BIN OXETCD_REWRITE
export CARGO_TERM_COLOR=never RUST_BACKTRACE=1
# Incremental state slows a first build and more than doubles its disk usage.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
export OXETCD_PROGRAMS=$target/debug
sim=$target/sim/sim
xtask=$OXETCD_PROGRAMS/xtask

# The exit status of a stage that could not run. It is automake's, which other tools rarely use.
readonly SKIPPED=77

## Helpers for stages

# skip REASON: ends the stage without checking anything.
skip() {
    echo "SKIPPED: $1" >&2
    exit $SKIPPED
}

# skippable REASON COMMAND...: runs a script that exits with 3 if its prerequisites are missing.
skippable() {
    local reason=$1 status=0
    shift
    "$@" || status=$?
    [ $status != 3 ] || skip "$reason"
    return $status
}

# need_program NAME: builds one program exactly as `cargo test` does. Cargo chooses
# other features, and compiles everything again, for a single package or if no test is selected.
# The WAL's `log` test is cheap to build.
need_program() { cargo build --quiet --locked --test log --bin "$1"; }

# need_programs: builds all programs and examples.
need_programs() { cargo build --quiet --locked --bins --examples; }

# need_sim: builds the optimized simulator.
need_sim() { cargo build --quiet --locked --profile sim -p oxetcd-sim --features mutants; }

# need_go [--current]: installs Go etcd and sets OXETCD_REFERENCE, unless it is set already. With
# --current, 3.7 is enough.
need_go() {
    if [ -z "${OXETCD_REFERENCE:-}" ]; then
        OXETCD_REFERENCE=$(skippable "needs Go" .ci/reference "$@")
        export OXETCD_REFERENCE
    fi

    # Without this check, the tests of older versions would be skipped and the stage would pass.
    if [ $# = 0 ] && ! ls "$OXETCD_REFERENCE"/{3.5,3.6}/etcd >/dev/null; then
        echo "OXETCD_REFERENCE lacks Go etcd 3.5 or 3.6; unset it to have them installed" >&2
        return 1
    fi
}

# need_services [--all]: installs MinIO, kube-apiserver and others and sets OXETCD_SERVICES, unless
# it is set already. --all adds the programs that only long tests need.
need_services() {
    [ -z "${OXETCD_SERVICES:-}" ] || return 0
    OXETCD_SERVICES=$(skippable "needs micromamba" .ci/services "$@")
    export OXETCD_SERVICES
}

# need_package PROGRAM PACKAGE: installs a Debian package, unless its program is on PATH.
need_package() {
    if command -v "$1" >/dev/null; then return; fi

    apt-get update -qq || skip "needs $1"
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "$2" >/dev/null ||
        skip "needs $1, from the Debian package $2"
}

# want NEED...: calls a `need_*` helper, but continues if it cannot install anything. The tests then
# report what they skipped.
want() {
    local status
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    set -e

    case $status in
        # The subshell has installed the programs, so this only sets the variable.
        0) "$@" ;;
        "$SKIPPED") ;;
        *) return $status ;;
    esac
}

# upstream ARG...: runs etcd's own suites. Their upgrade tests need Go etcd 3.6.
upstream() {
    need_programs
    need_go
    skippable "needs Go, root and ip" .ci/upstream --programs "$OXETCD_PROGRAMS" "$@"
}

## The runner

# run_stage NAME foreground|background: runs a stage and prints its time. Sets $seconds, and $result
# to "passed", "skipped" or "FAILED (…)". A background stage has the lowest CPU priority, and its
# output goes only to its log.
run_stage() {
    local name=$1 mode=$2 log=$logs/$1.log started=$SECONDS status=0
    local command=(timeout --verbose --kill-after=10 "$stage_timeout" "$script" --stage "$name")
    # Every process of the stage inherits this variable, by which kill_leftovers finds it.
    stage_marker=OXETCD_CI_STAGE=$name-$$
    command=(env "$stage_marker" "${command[@]}")

    printf '==== %s started (%(%T)T)\n' "$name" -1
    if [ "$mode" = background ]; then
        nice -n 19 "${command[@]}" </dev/null >"$log" 2>&1 &
        stage_pid=$!
    else
        : >"$log"
        "${command[@]}" </dev/null >>"$log" 2>&1 &
        stage_pid=$!
        tail -n +1 --follow --sleep-interval=0.1 --pid=$stage_pid "$log" &
    fi
    wait $stage_pid || status=$?
    stage_pid=
    kill_leftovers
    # Let tail print the rest of the log.
    wait

    seconds=$((SECONDS - started))
    if [ $status = 0 ]; then
        result=passed
    elif [ $status = $SKIPPED ] && [[ $(tail -n 1 "$log") == SKIPPED:* ]]; then
        result=skipped
    else
        result="FAILED (exit status $status)"
    fi
    printf '==== %s %s, %s\n' "$name" "$result" "$(duration $seconds)"
}

# stop_stage: stops the stage that run_stage is waiting for, if any.
stop_stage() {
    [ -n "${stage_pid:-}" ] || return 0
    kill "$stage_pid" 2>/dev/null || true
    wait
    kill_leftovers
}

# Kills the processes that the last stage left running. Signaling its process group is not enough,
# because some tests start their own groups.
kill_leftovers() {
    grep -lsxzF "$stage_marker" /proc/[0-9]*/environ | cut -d / -f 3 | xargs -r kill -KILL 2>/dev/null || true
}

# print_failure NAME: repeats the part of a failed stage's log that explains the failure.
print_failure() {
    local log=$logs/$1.log
    printf '\n==== %s failed; its log is %s\n' "$1" "$log"
    tail -n 40 "$log"

    # The output of failed Rust tests, without backtraces. It comes last, to survive truncation.
    awk '/^failures:$/ { on = 1 } on && !/^ *[0-9]+: |^ +at / { print } /^test result: / { on = 0 }' \
        "$log" | tail -n 150
}

# print_skips NAME: lists the tests and checks that a stage skipped, with the number of each.
print_skips() { grep -aoh 'SKIPPED: .*' "$logs/$1.log" | sort | uniq -c || true; }

duration() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

# contains WORD WORDS...
contains() {
    local word
    for word in "${@:2}"; do [ "$word" != "$1" ] || return 0; done
    return 1
}

# select_stages ARG...: sets $selected to the named stages, or to all of $stages if none is named.
# Also handles --help, and --stage, with which run_stage starts a stage's process.
select_stages() {
    case ${1:-} in
        --stage)
            "stage_${2//-/_}"
            exit
            ;;
        -h | --help)
            sed -n '2,/^set /s/^# \{0,1\}//p' "$script"
            printf '\nStages: %s\n' "${stages[*]}"
            exit
            ;;
    esac

    local name
    for name in "$@"; do
        if ! contains "$name" "${stages[@]}"; then
            echo "$0: unknown stage '$name'; choose from: ${stages[*]}" >&2
            exit 2
        fi
    done
    selected=("$@")
    [ $# -gt 0 ] || selected=("${stages[@]}")
}

# warn_if_disk_is_below GB: warns early, because a full disk shows up as a confusing compiler error.
warn_if_disk_is_below() {
    local free_gb
    free_gb=$(df -Pm "$target" | awk 'NR == 2 { print int($4 / 1000) }')
    [ "$free_gb" -ge "$1" ] || echo "warning: $free_gb GB of disk space are free; about $1 are needed"
}
