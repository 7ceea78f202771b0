#!/usr/bin/env python3
"""Makes a copy of etcd's test module start its members as processes, through external.go.

usage: adapt.py DIRECTORY VERSION

DIRECTORY is a writable copy of go.etcd.io/etcd/tests/v3, and VERSION is that of etcd's libraries. .ci/upstream runs
this script.
"""

import re
import shutil
import sys
from pathlib import Path

# The functions that external.go replaces.
REPLACED = r"^func \(m \*Member\) (Launch|Close|Pause|Resume|RecoverPartition)\(.*?^}\n"
# These files embed Go etcd in another way, or need a module that was never released.
REMOVED = ["cache_test.go", "tracing_test.go", "utl_wal_version_test.go"]
# These files set the duration of a raft tick.
TICKS = ["framework/config/cluster.go", "integration/clientv3/kv_test.go", "integration/clientv3/watch/watch_test.go"]


def replace(pattern, replacement, text):
    """Like re.sub, but fails if a new version of the module no longer matches."""
    text, count = re.subn(pattern, replacement, text, flags=re.MULTILINE | re.DOTALL)
    if count == 0:
        sys.exit(f"adapt.py: etcd's tests have changed; nothing matches {pattern}")
    return text


def without_unused_imports(text):
    head, body = text.split("\n)\n", 1)
    code = re.sub(r"//.*", "", body)

    def is_needed(line):
        imported = re.fullmatch(r'\t(?:(\w+) )?"(.*)"', line)
        if not imported:
            return True
        name = imported[1] or imported[2].removesuffix("/v3").split("/")[-1]
        return re.search(rf"(?<![\w.]){name}\.[A-Z]", code)

    return "\n".join(filter(is_needed, head.split("\n"))) + "\n)\n" + body


def adapt_cluster(text):
    text = replace(REPLACED, "", text)
    text = replace(r"\*etcdserver\.EtcdServer", "*Process\n\tGiven MemberConfig", text)
    text = replace(r"m\.Name = mcfg\.Name$", r"\g<0>; m.Given = mcfg", text)
    text = read_the_leader_once(text)
    text = reconnect_after_restart(text)
    return without_unused_imports(text)


def read_the_leader_once(text):
    """CheckLeaderTransition returns 0 if the old leader steps down between two calls, which here take milliseconds."""
    return replace(
        r"for m\.Server\.Lead\(\) == 0 \|\| \(m\.Server\.Lead\(\) == oldLead\) (.*?)return m\.Server\.Lead\(\)",
        r"lead := m.Server.Lead(); for ; lead == 0 || lead == oldLead; lead = m.Server.Lead() \1return lead",
        text,
    )


def reconnect_after_restart(text):
    """Processes stay down for longer, so gRPC's backoff can outlast the timeout of the next request."""
    return replace(
        r"^\terr := m\.Launch\(\)$",
        r"\g<0>; if m.Client != nil { m.Client.ActiveConnection().ResetConnectBackoff() }",
        text,
    )


def lengthen_ticks(text):
    """Ticks of 10 ms are too short for processes on a shared machine. At 50 ms, the shortest lease is still 1 s."""
    return replace(r"([Tt]ickDuration +:?= )10", r"\g<1>50", text)


def ask_the_partitioned_member(text):
    """The test reads a metric of member 0 from any member, because embedded members share their metrics."""
    return replace(r"clus\.Members\[\(lead\+1\)%3\]", "clus.Members[0]", text)


def adapt_go_mod(text, version):
    text = replace(r"^replace \(.*?^\)\n|^toolchain [^\n]*\n|^\tgo.etcd.io/etcd/cache/v3 [^\n]*\n", "", text)
    return replace(r"^(\tgo\.etcd\.io/etcd/\S+) v3\S+", rf"\1 {version}", text)


def main():
    root = Path(sys.argv[1])
    version = sys.argv[2]

    def edit(name, change, *args):
        path = root / name
        path.write_text(change(path.read_text(), *args))

    edit("go.mod", adapt_go_mod, version)
    edit("framework/integration/cluster.go", adapt_cluster)
    edit("integration/clientv3/watch/v3_watch_restore_test.go", ask_the_partitioned_member)
    for name in TICKS:
        edit(name, lengthen_ticks)

    for name in REMOVED:
        (root / "integration" / name).unlink()
    for source in Path(__file__).parent.glob("*.go"):
        shutil.copy(source, root / "framework/integration")


if __name__ == "__main__":
    main()
