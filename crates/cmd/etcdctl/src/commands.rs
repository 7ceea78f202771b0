//! The etcdctl command tree and its help texts.

use crate::extensions::{backup, clients, doctor, du, history, limits, recover, replace, top};
use crate::session::globals;
use crate::standard::{auth, check, cluster, concurrency, kv, lease, mirror, snapshot, txn, watch};
use cli::{Call, Command, Exit, Program, completion, flag_usages, help_command, print, print_line};

const KEYS: &str = "Key-value commands";
const CLUSTER: &str = "Cluster maintenance commands";
const CONCURRENCY: &str = "Concurrency commands";
const AUTHENTICATION: &str = "Authentication commands";
const UTILITY: &str = "Utility commands";

/// Definition of the `etcdctl` program.
pub static PROGRAM: Program = Program {
    root: Command {
        usage: "etcdctl",
        long: "A simple command line client for etcd3.",
        persistent: globals::FLAGS,
        commands: COMMANDS,
        ..Command::EMPTY
    },
    groups: &[KEYS, CLUSTER, CONCURRENCY, AUTHENTICATION, UTILITY],
    help_footer: "Use \"etcdctl options\" for a list of global command-line options (applies to \
                  all commands).",
    repeats_errors: cli::RepeatError::Never,
    removed: REMOVED,
};

/// Removed commands and flags, each with its replacement. They belong to the v2 API or were
/// otherwise dropped in etcd 3.6.
const REMOVED: &[(&str, &str)] = &[
    ("ls", "etcdctl get --prefix --keys-only KEY"),
    ("set", "etcdctl put KEY VALUE"),
    ("update", "etcdctl put KEY VALUE"),
    ("mk", "etcdctl txn, with the comparison ver(\"KEY\") = \"0\" and the request put KEY VALUE"),
    ("rm", "etcdctl del KEY, with --prefix to delete recursively"),
    ("mkdir", "nothing: the v3 API has no directories"),
    ("rmdir", "etcdctl del --prefix DIRECTORY/"),
    ("setdir", "nothing: the v3 API has no directories"),
    ("updatedir", "nothing: the v3 API has no directories"),
    ("exec-watch", "etcdctl watch KEY -- COMMAND"),
    ("cluster-health", "etcdctl endpoint health --cluster"),
    ("backup", "etcdctl snapshot save FILE"),
    ("import", "etcdctl put, once per key"),
    ("migrate", "etcdutl migrate, for v3 data directories"),
    ("--endpoint", "--endpoints"),
    ("--peers", "--endpoints"),
    ("-C", "--endpoints"),
    ("--output", "--write-out, or -w"),
    ("-o", "--write-out, or -w"),
    ("--username", "--user"),
    ("-u", "--user"),
    ("--timeout", "--dial-timeout"),
    ("--total-timeout", "--command-timeout"),
    ("--no-sync", "nothing: etcdctl only contacts the given endpoints"),
    ("-D", "--discovery-srv, or -d"),
    ("--version", "etcdctl version"),
    ("-v", "etcdctl version"),
    ("user grant-role --roles", "etcdctl user grant-role USER ROLE"),
    ("user revoke-role --roles", "etcdctl user revoke-role USER ROLE"),
    ("role grant-permission --path", "etcdctl role grant-permission ROLE read|write|readwrite KEY"),
    ("role revoke-permission --path", "etcdctl role revoke-permission ROLE KEY"),
    ("defrag --data-dir", "etcdutl defrag --data-dir DIRECTORY, with the member stopped"),
    ("--recursive", "--prefix"),
    ("-r", "--prefix"),
    ("--quorum", QUORUM_HINT),
    ("-q", QUORUM_HINT),
    ("--sort", "--order=ASCEND with --sort-by (results are sorted by key by default)"),
    ("--forever", FOREVER_HINT),
    ("-f", FOREVER_HINT),
    ("--after-index", "--rev=REVISION, the first revision to report"),
];
const QUORUM_HINT: &str = "nothing: reads are linearizable unless --consistency=s is given";
const FOREVER_HINT: &str = "nothing: a watch runs until it is interrupted";

const COMMANDS: &[Command] = &[
    Command {
        usage: "get [options] <key> [range_end]",
        has_binary_args: true,
        short: "Gets the key or a range of keys",
        group: KEYS,
        flags: kv::GET_FLAGS,
        run: Some(kv::get),
        ..Command::EMPTY
    },
    Command {
        usage: "put [options] <key> <value> (<value> can also be given from stdin)",
        has_binary_args: true,
        short: "Puts the given key into the store",
        long: "Puts the given key into the store.\n\nWhen <value> begins with '-', <value> is \
               interpreted as a flag.\nInsert '--' for workaround:\n\n  etcdctl put <key> -- \
               <value>\n  etcdctl put -- <key> <value>\n\nIf <value> isn't given as a command \
               line argument and '--ignore-value' is not specified,\nthis command tries to read \
               the value from standard input:\n\n  etcdctl put <key> < file",
        group: KEYS,
        flags: kv::PUT_FLAGS,
        run: Some(kv::put),
        ..Command::EMPTY
    },
    Command {
        usage: "del [options] <key> [range_end]",
        has_binary_args: true,
        short: "Removes the specified key or range of keys [key, range_end)",
        group: KEYS,
        flags: kv::DEL_FLAGS,
        run: Some(kv::del),
        ..Command::EMPTY
    },
    Command {
        usage: "txn [options]",
        short: "Txn processes all the requests in one transaction",
        long: "Txn reads multiple etcd requests from standard input and applies them as a single \
               atomic transaction.\n\nA transaction consists of three components:\n1) a list of \
               conditions,\n2) a list of requests to apply if all the conditions are true,\n3) a \
               list of requests to apply if any condition is false.\n\nEach list ends with an \
               empty line:\n\n  mod(\"key1\") > \"0\"\n\n  put key1 \"overwrote-key1\"\n\n  put \
               key1 \"created-key1\"\n  put key2 \"some extra key\"\n\nA condition has the form \
               TARGET(\"KEY\") OPERATOR \"VALUE\". The targets are ver, c (create revision), m \
               (mod revision), val and lease. The operators are =, !=, > and <.",
        group: KEYS,
        flags: txn::FLAGS,
        run: Some(txn::txn),
        ..Command::EMPTY
    },
    Command {
        usage: "compaction [options] <revision>",
        short: "Compacts the event history in etcd",
        group: KEYS,
        flags: kv::COMPACTION_FLAGS,
        run: Some(kv::compaction),
        ..Command::EMPTY
    },
    ALARM,
    Command {
        usage: "defrag",
        short: "Defragments the storage of the etcd members with given endpoints",
        group: CLUSTER,
        flags: cluster::CLUSTER_FLAG,
        run: Some(cluster::defrag),
        ..Command::EMPTY
    },
    ENDPOINT,
    Command {
        usage: "move-leader <transferee-member-id>",
        short: "Transfers leadership to another etcd cluster member.",
        long: "Transfers leadership to another etcd cluster member, given its ID or its name.",
        group: CLUSTER,
        run: Some(cluster::move_leader),
        ..Command::EMPTY
    },
    Command {
        usage: "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        has_binary_args: true,
        short: "Watches events stream on keys or prefixes",
        group: KEYS,
        flags: watch::FLAGS,
        run: Some(watch::watch),
        ..Command::EMPTY
    },
    Command { group: KEYS, ..history::COMMAND },
    Command {
        usage: "version",
        short: "Prints the version of etcdctl",
        group: UTILITY,
        run: Some(version),
        ..Command::EMPTY
    },
    LEASE,
    MEMBER,
    CLUSTER_COMMANDS,
    SNAPSHOT,
    Command {
        usage: "make-mirror [options] <destination>",
        short: "Makes a mirror at the destination etcd cluster",
        group: UTILITY,
        flags: mirror::FLAGS,
        run: Some(mirror::make_mirror),
        ..Command::EMPTY
    },
    Command {
        usage: "lock <lockname> [exec-command arg1 arg2 ...]",
        has_binary_args: true,
        short: "Acquires a named lock",
        group: CONCURRENCY,
        flags: concurrency::LOCK_FLAGS,
        run: Some(concurrency::lock),
        ..Command::EMPTY
    },
    Command {
        usage: "elect <election-name> [proposal]",
        has_binary_args: true,
        short: "Observes and participates in leader election",
        group: CONCURRENCY,
        flags: concurrency::ELECT_FLAGS,
        run: Some(concurrency::elect),
        ..Command::EMPTY
    },
    AUTH,
    USER,
    ROLE,
    CHECK,
    Command { group: CLUSTER, ..backup::COMMAND },
    Command { group: CLUSTER, ..du::COMMAND },
    Command {
        usage: "clients",
        short: "Lists the connected and the recently rejected clients of all members",
        long: "Lists the open connections of all members, with their users, certificates and \
               watchers, and the clients that were rejected in the last hour. It needs the root \
               role.\n\nRECONNECT says whether the member's current CAs and revocation list would \
               accept the certificate again. Open connections survive a change of those files, so \
               check this column before you restart a member.\n\nThe exit code is 1 if the list of \
               connections is incomplete, for example because a member is unreachable or runs Go etcd. The \
               supported output formats are simple, table and json.",
        group: CLUSTER,
        is_extension: true,
        run: Some(clients::run),
        ..Command::EMPTY
    },
    Command {
        usage: "limits [NAME]",
        short: "Shows how much of each limit is used",
        long: "Shows how much of each limit in the members' --limits-file is used, or only of the \
               limit NAME. It lists the 50 subjects of each limit that use the most, and needs the \
               root role.\n\nUSED is the highest value on any member. EXCEEDED counts the requests \
               over the limit, on all members, since the last minute without one.",
        group: CLUSTER,
        is_extension: true,
        run: Some(limits::run),
        ..Command::EMPTY
    },
    Command {
        usage: "top [options]",
        short: "Shows a live overview of the cluster members",
        long: "Shows a live overview of the cluster: alarms, problems with their fixes, and each \
               member's role, quota use, request rates and latencies.\n\nREQ/S, PUT/S and READ/S \
               are request rates since the previous refresh. FSYNC and PEERS are the average \
               latencies of WAL fsyncs and peer round trips. The first screen shows latencies \
               since each member started. A wider terminal shows more columns.\n\nFor oxetcd \
               members, it also lists recent events, limits, the busiest clients and prefixes, \
               the largest prefixes, lagging watchers and slow requests. These need the root \
               role.\n\nTab selects a table, the left and right arrows sort it, and r reverses \
               it. Press q or Ctrl-C to quit.",
        group: UTILITY,
        flags: top::FLAGS,
        is_extension: true,
        run: Some(top::run),
        ..Command::EMPTY
    },
    Command {
        usage: "ui [options]",
        short: "Serves a web console for the cluster on this machine",
        long: "Serves a web console for the cluster on 127.0.0.1, and prints its link. The console \
               uses the endpoints and credentials of this command.\n\nThe link contains a token \
               that grants access until the command exits. Press Ctrl-C to quit.",
        group: UTILITY,
        flags: crate::ui::FLAGS,
        is_extension: true,
        run: Some(crate::ui::run),
        ..Command::EMPTY
    },
    Command {
        usage: "completion [bash|zsh|fish|powershell]",
        short: "Generate completion script",
        group: UTILITY,
        valid_args: completion::SHELLS,
        run: Some(completion::run),
        ..Command::EMPTY
    },
    DOWNGRADE,
    Command {
        usage: "options",
        short: "Show the global command-line flags",
        group: UTILITY,
        run: Some(options),
        ..Command::EMPTY
    },
    Command {
        usage: "help [command]",
        short: "Help about any command",
        group: UTILITY,
        run: Some(help_command),
        ..Command::EMPTY
    },
];

const SNAPSHOT: Command = Command {
    usage: "snapshot",
    short: "Manages etcd node snapshots",
    example: "  # Save a snapshot of the member at this endpoint\n  etcdctl \
              --endpoints=127.0.0.1:2379 snapshot save /backup/etcd-snapshot.db",
    group: CLUSTER,
    commands: &[
        plain(
            "save <filename>",
            "Stores an etcd node backend snapshot to a given file",
            snapshot::save,
        ),
        // Go etcd removed `snapshot status` and `snapshot restore` from etcdctl in 3.6. They remain
        // as hidden aliases because many tutorials still use them.
        Command {
            usage: "status <filename>",
            short: "Deprecated alias of `etcdutl snapshot status`",
            hidden: true,
            run: Some(snapshot::status),
            ..Command::EMPTY
        },
        Command {
            usage: "restore <filename> --data-dir {output dir} [options]",
            short: "Deprecated alias of `etcdutl snapshot restore`",
            hidden: true,
            flags: etcdutl::RESTORE_FLAGS,
            run: Some(snapshot::restore),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const CHECK: Command = Command {
    usage: "check",
    short: "commands for checking properties of the etcd cluster. Use `etcdctl check --help` to \
            see subcommands",
    group: UTILITY,
    commands: &[
        Command {
            usage: "datascale [options]",
            short: "Check the memory usage of holding data for different workloads on a given \
                    server endpoint.",
            long: "Check the memory usage of holding data for different workloads on a given \
                   server endpoint.\n\nIf no endpoint is provided, localhost will be used. If \
                   multiple endpoints are provided, first endpoint will be used.",
            flags: check::DATASCALE_FLAGS,
            run: Some(check::datascale),
            ..Command::EMPTY
        },
        Command {
            usage: "doctor [options]",
            short: "Diagnose current and upcoming problems of all members and suggest fixes",
            long: "Diagnose current and upcoming problems of all members and suggest \
                   fixes.\n\nQueries the listed members and the given endpoints. Compares their \
                   versions, clocks (from HTTP Date headers, to the second), data (HashKV at one \
                   revision), revisions, raft indexes, database sizes and quotas. Also checks \
                   alarms, certificates, trust between peers, clients that are or would be \
                   rejected, the backup, limits, learners, the number of voters, uncompacted \
                   history, and the disk and network latencies in /metrics.\n\nUnless --command-timeout is \
                   set, the timeout for hashing grows with the database size.\n\nEach finding is \
                   critical, a warning or a note. The exit code is 1 if any finding is critical. \
                   The supported output formats are simple and json.",
            is_extension: true,
            run: Some(doctor::run),
            ..Command::EMPTY
        },
        Command {
            flags: check::PERF_FLAGS,
            ..plain("perf [options]", "Check the performance of the etcd cluster", check::perf)
        },
    ],
    ..Command::EMPTY
};

const ALARM: Command = Command {
    usage: "alarm",
    short: "Alarm related commands. Use `etcdctl alarm --help` to see subcommands",
    group: CLUSTER,
    commands: &[
        plain("disarm", "Disarms all alarms", cluster::alarm_disarm),
        plain("list", "Lists all alarms", cluster::alarm_list),
    ],
    ..Command::EMPTY
};

const ENDPOINT: Command = Command {
    usage: "endpoint",
    short: "Endpoint related commands. Use `etcdctl endpoint --help` to see subcommands",
    group: CLUSTER,
    persistent: cluster::CLUSTER_FLAG,
    commands: &[
        plain(
            "health",
            "Checks the healthiness of endpoints specified in `--endpoints` flag",
            cluster::health,
        ),
        plain(
            "status",
            "Prints out the status of endpoints specified in `--endpoints` flag",
            cluster::status,
        ),
        Command {
            usage: "hashkv",
            short: "Prints the KV history hash for each endpoint in --endpoints",
            flags: cluster::HASHKV_FLAGS,
            run: Some(cluster::hash_kv),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const LEASE: Command = Command {
    usage: "lease",
    short: "Lease related commands. Use `etcdctl lease --help` to see subcommands",
    group: KEYS,
    commands: &[
        Command {
            usage: "grant <ttl>",
            short: "Creates leases",
            long: "Creates leases. The TTL is a number of seconds, or a duration such as 1h.",
            run: Some(lease::grant),
            ..Command::EMPTY
        },
        plain("revoke <leaseID>", "Revokes leases", lease::revoke),
        Command {
            flags: lease::TIME_TO_LIVE_FLAGS,
            ..plain("timetolive <leaseID> [options]", "Get lease information", lease::time_to_live)
        },
        plain("list", "List all active leases", lease::list),
        Command {
            usage: "keep-alive [options] <leaseID>",
            short: "Keeps leases alive (renew)",
            flags: lease::KEEP_ALIVE_FLAGS,
            run: Some(lease::keep_alive),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const MEMBER: Command = Command {
    usage: "member",
    short: "Membership related commands. Use `etcdctl member --help` to see subcommands",
    group: CLUSTER,
    commands: &[
        Command {
            usage: "add <memberName> [options]",
            short: "Adds a member into the cluster",
            flags: cluster::MEMBER_ADD_FLAGS,
            run: Some(cluster::member_add),
            ..Command::EMPTY
        },
        Command {
            usage: "remove <memberID>",
            short: "Removes a member from the cluster",
            long: "Removes a member from the cluster, given its ID or its name.",
            run: Some(cluster::member_remove),
            ..Command::EMPTY
        },
        Command {
            usage: "update <memberID> [options]",
            short: "Updates a member in the cluster",
            long: "Updates a member in the cluster, given its ID or its name.",
            flags: cluster::MEMBER_UPDATE_FLAGS,
            run: Some(cluster::member_update),
            ..Command::EMPTY
        },
        Command {
            usage: "list",
            short: "Lists all members in the cluster",
            long: "When --write-out is set to simple, this command prints out comma-separated \
                   member lists for each endpoint.\nThe items in the lists are ID, Status, Name, \
                   Peer Addrs, Client Addrs, Is Learner.",
            flags: cluster::MEMBER_LIST_FLAGS,
            run: Some(cluster::member_list),
            ..Command::EMPTY
        },
        Command {
            usage: "promote <memberID>",
            short: "Promotes a non-voting member in the cluster",
            long: "Promotes a non-voting member in the cluster, given its ID or its name.",
            run: Some(cluster::member_promote),
            ..Command::EMPTY
        },
        Command {
            usage: "replace <memberName or memberID> [options]",
            short: "Replaces a member without lowering the fault tolerance",
            long: "Replaces a member without lowering the fault tolerance.\n\nAdds a learner at \
                   --peer-urls, waits until it has been started and has caught up, and promotes \
                   it. The old member is removed first if it is down, and last if it is \
                   running.\n\nThe command waits indefinitely unless --command-timeout is set. If \
                   it is interrupted, run it again to resume.",
            flags: replace::FLAGS,
            is_extension: true,
            run: Some(replace::run),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const CLUSTER_COMMANDS: Command = Command {
    usage: "cluster",
    short: "Commands for the whole cluster. Use `etcdctl cluster --help` to see subcommands",
    group: CLUSTER,
    is_extension: true,
    commands: &[
        Command {
            usage: "recover [options]",
            short: "Recovers a cluster whose majority is permanently lost",
            long: "Recovers a cluster whose majority is permanently lost.\n\nThe surviving members must \
               be running. The command finds the most complete one, says what may be lost, and \
               asks for confirmation. That member then restarts as a new cluster with a bumped \
               revision, and the others rejoin it. All keep their old files, which etcdutl \
               undo-repair puts back.\n\nThe command waits indefinitely unless --command-timeout \
               is set. If it is interrupted, run it again to resume.",
            flags: recover::FLAGS,
            is_extension: true,
            run: Some(recover::run),
            ..Command::EMPTY
        },
        Command {
            usage: "resume",
            short: "Makes members that withhold their votes go on with the data that they have",
            long: "Makes members that withhold their votes go on with the data that they have.\n\nA \
               member waits if it has lost writes that an absent one may have, or if another \
               cluster has taken the place of its own. The command says what each waits for, and \
               asks for confirmation. A quorum must be running. The cluster keeps its ID and its \
               members.",
            flags: recover::FLAGS,
            is_extension: true,
            run: Some(recover::resume),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

const DOWNGRADE: Command = Command {
    usage: "downgrade",
    short: "Downgrade related commands. Use `etcdctl downgrade --help` to see subcommands",
    group: CLUSTER,
    commands: &[
        plain(
            "validate <TARGET_VERSION>",
            "Validate downgrade capability before starting downgrade",
            cluster::downgrade_validate,
        ),
        plain(
            "enable <TARGET_VERSION>",
            "Start a downgrade action to cluster",
            cluster::downgrade_enable,
        ),
        plain(
            "cancel",
            "Cancel the ongoing downgrade action to cluster",
            cluster::downgrade_cancel,
        ),
    ],
    ..Command::EMPTY
};

const AUTH: Command = Command {
    usage: "auth",
    short: "Enable or disable authentication. Use `etcdctl auth --help` to see subcommands",
    group: AUTHENTICATION,
    commands: &[
        plain("disable", "Disables authentication", auth::disable),
        plain("enable", "Enables authentication", auth::enable),
        plain("status", "Returns authentication status", auth::status),
    ],
    ..Command::EMPTY
};

const USER: Command = Command {
    usage: "user",
    short: "User related commands. Use `etcdctl user --help` to see subcommands",
    group: AUTHENTICATION,
    commands: &[
        Command {
            flags: auth::USER_ADD_FLAGS,
            ..plain("add <user name or user:password> [options]", "Adds a new user", auth::user_add)
        },
        plain("delete <user name>", "Deletes a user", auth::user_delete),
        Command {
            usage: "get <user name> [options]",
            short: "Gets detailed information of a user",
            flags: auth::USER_GET_FLAGS,
            run: Some(auth::user_get),
            ..Command::EMPTY
        },
        plain("list", "Lists all users", auth::user_list),
        Command {
            flags: auth::USER_PASSWD_FLAGS,
            ..plain("passwd <user name> [options]", "Changes password of user", auth::user_passwd)
        },
        plain(
            "grant-role <user name> <role name>",
            "Grants a role to a user",
            auth::user_grant_role,
        ),
        plain(
            "revoke-role <user name> <role name>",
            "Revokes a role from a user",
            auth::user_revoke_role,
        ),
    ],
    ..Command::EMPTY
};

const ROLE: Command = Command {
    usage: "role",
    short: "Role related commands. Use `etcdctl role --help` to see subcommands",
    group: AUTHENTICATION,
    commands: &[
        plain("add <role name>", "Adds a new role", auth::role_add),
        plain("delete <role name>", "Deletes a role", auth::role_delete),
        plain("get <role name>", "Gets detailed information of a role", auth::role_get),
        plain("list", "Lists all roles", auth::role_list),
        Command {
            usage: "grant-permission [options] <role name> <permission type> <key> [endkey]",
            has_binary_args: true,
            short: "Grants a key to a role",
            flags: auth::PERMISSION_FLAGS,
            run: Some(auth::role_grant_permission),
            ..Command::EMPTY
        },
        Command {
            usage: "revoke-permission <role name> <key> [endkey]",
            has_binary_args: true,
            short: "Revokes a key from a role",
            flags: auth::PERMISSION_FLAGS,
            run: Some(auth::role_revoke_permission),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Returns a subcommand without a long help text.
const fn plain(usage: &'static str, short: &'static str, run: cli::Run) -> Command {
    Command { usage, short, run: Some(run), ..Command::EMPTY }
}

fn version(_: &mut Call) -> Result<(), Exit> {
    let api = api::version::CLUSTER.trim_end_matches(".0");
    print_line(format!("etcdctl version: {}\nAPI version: {api}", api::version::SERVER))
}

fn options(_: &mut Call) -> Result<(), Exit> {
    print(format!(
        "The following options can be passed to any command:\n\n{}",
        flag_usages(globals::FLAGS)
    ))
}
