# The command line of .ci/full and .ci/release, which record their results so that they can resume.

# shellcheck source=.ci/stages.sh
source "$(dirname "$0")/stages.sh"
stage_timeout=3h

# One line per run of a stage: time, version, stage, seconds and result, separated by tabs.
results=$target/ci/results.tsv

# Prints the commit, followed by a hash of the uncommitted changes if there are any.
source_version() {
    local commit changes
    commit=$(git rev-parse --short=12 HEAD)
    changes=$(
        git diff HEAD --binary --no-ext-diff --no-textconv
        git ls-files -z --others --exclude-standard --exclude='*.log' --exclude="/${target#"$PWD"/}" |
            while IFS= read -r -d '' file; do [ ! -f "$file" ] || sha256sum "./$file"; done
    )
    [ -z "$changes" ] || commit+=+$(sha256sum <<<"$changes" | cut -c 1-8)
    echo "$commit"
}

# latest_record NAME [VERSION]: prints a stage's latest line, of any version if none is given.
latest_record() {
    awk -F '\t' -v name="$1" -v version="${2:-}" \
        '$3 == name && (version == "" || $2 "" == version) { line = $0 } END { print line }' "$results"
}

# record NAME VERSION SECONDS RESULT
record() { printf '%s\t%s\t%s\t%s\t%s\n' "$(date -u +%FT%TZ)" "$2" "$1" "$3" "$4" >>"$results"; }

# run_and_record NAME: runs a stage unless it has passed, and records its result.
run_and_record() {
    local name=$1 version latest_result
    version=$(source_version)
    latest_result=$(latest_record "$name" "$version" | cut -f 5)
    if [ "$latest_result" = passed ] && [ "$option" != --again ]; then
        echo "==== $name has already passed"
        return
    fi

    # If this script is killed, this record supersedes an earlier pass.
    record "$name" "$version" 0 unfinished
    # The next run needs this process ID in lock_stage.
    echo $$ >"$logs/$name.lock"
    run_stage "$name" foreground

    # The stages that leave out the long tests do so on purpose.
    local skips
    skips=$(print_skips "$name" | grep -v 'SKIPPED: long test' || true)
    if [ "$result" = passed ] && [ -n "$skips" ]; then
        result="skipped in part"
    elif [ "$result" = passed ] && [ "$version" != "$(source_version)" ]; then
        result="not counted, because the source changed during the stage"
        echo "==== $name: $result"
    fi
    record "$name" "$version" "$seconds" "$result"

    [ -z "$skips" ] || echo "$skips"
    if [[ $result == FAILED* ]]; then
        print_failure "$name"
        has_failed=true
    fi
}

# Prints the selected stages' results, and returns the script's exit status.
report() {
    local current name line version seconds result status=0
    current=$(source_version)
    printf '\n==== results for %s\n' "$current"

    for name in "${selected[@]}"; do
        line=$(latest_record "$name" "$current")
        if [ -n "$line" ]; then
            IFS=$'\t' read -r _ _ _ seconds result <<<"$line"
            printf '%-20s %7s  %s\n' "$name" "$(duration "$seconds")" "$result"
        else
            IFS=$'\t' read -r _ version _ _ result <<<"$(latest_record "$name")"
            printf '%-20s %7s  not run%s\n' "$name" "" "${result:+; $result on $version}"
            result=
        fi

        case $result in
            passed) ;;
            skipped*) [ $status = 1 ] || status=3 ;;
            *) status=1 ;;
        esac
    done
    return $status
}

# lock_stage NAME: locks the stage's lock file, which must be open as descriptor 9. Several runs may
# share a checkout, but two of one stage would share a log.
lock_stage() {
    if ! flock --nonblock 9; then
        echo "==== $1 is waiting for another run of the same stage"
        # Poll, because a blocked flock would outlive an interrupted run.
        until flock --nonblock 9; do sleep 1; done
    fi

    # A run that was killed with SIGKILL has left its stage running.
    stage_marker=OXETCD_CI_STAGE=$1-$(<"$logs/$1.lock")
    kill_leftovers
}

# affected_stages COMMIT: prints this script's stages for the files that differ from COMMIT.
affected_stages() {
    local files pattern names file name affected=()
    files=$(git diff --name-only --no-renames "$1" -- && git ls-files --others --exclude-standard) ||
        return

    while read -r pattern names; do
        [[ $pattern != '#'* && -n $pattern ]] || continue
        while read -r file; do
            # shellcheck disable=SC2053,SC2206
            [[ $file != $pattern ]] || affected+=($names)
        done <<<"$files"
    done <.ci/affected.txt

    for name in "${stages[@]}"; do
        if contains "$name" "${affected[@]}"; then echo "$name"; fi
    done
}

main() {
    option=
    has_failed=false
    if [ "${1:-}" = --again ] || [ "${1:-}" = --status ]; then
        option=$1
        shift
    fi
    if [ "${1:-}" = --changed ]; then
        local names
        [ $# = 2 ] || { echo "$0: --changed needs one commit, and no stages" >&2; exit 2; }
        names=$(affected_stages "$2") || exit 2
        [ -n "$names" ] || { echo "no stage is affected"; exit; }
        # shellcheck disable=SC2086
        set -- $names
    fi
    select_stages "$@"
    touch "$results"

    if [ "$option" != --status ]; then
        warn_if_disk_is_below 20
        trap 'stop_stage; exit 130' INT TERM HUP
        local name
        for name in "${selected[@]}"; do
            {
                lock_stage "$name"
                run_and_record "$name" 9>&-
            } 9>>"$logs/$name.lock"
        done
    fi

    local status=0
    report || status=$?
    # The report misses a failure if the source has changed back to a version that once passed.
    if $has_failed; then status=1; fi
    # Exit here, so that bash reads no more of the script. It may have been edited in the meantime.
    exit $status
}
