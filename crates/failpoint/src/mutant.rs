//! Mistakes that can be switched on, to see that the simulator would notice them.
//!
//! A check that never fired proves little. Each mutant is a mistake that somebody made once, in etcd or here, at the place
//! where it would be made: `if mutant!("name") { … }`. One at a time is on, in this thread; without the cargo feature
//! `mutants` the macro is `false`, and nothing is left of it.

use std::cell::Cell;

/// All mutants, and what is wrong with each.
pub const MUTANTS: &[(&str, &str)] = &[
    ("voteBeforeSync", "a vote leaves before it is durable"),
    ("ackBeforeSync", "entries are acknowledged before they are durable"),
    ("voteTwice", "a member votes for everybody who asks"),
    ("voteForShorterLog", "a candidate need not have what the voter has"),
    ("commitOlderTerms", "a leader commits entries of older terms by counting (Raft paper, figure 8)"),
    ("quorumOneShort", "a majority lacks one"),
    ("readWithoutQuorum", "a leader confirms reads by itself"),
    ("readBeforeFirstCommit", "a leader confirms reads before it has committed anything in its term"),
    ("applyBeforeDurable", "entries are applied that the own log may lose"),
    ("logSyncSkipped", "the log is not synced"),
    ("syncBeforeSnapshotSkipped", "a .snap does not wait for the log it rests on"),
    ("readAtOnce", "a linearizable read does not ask the leader"),
    ("readsReleasedEarly", "a confirmed read does not wait until its index is applied"),
    ("revokeGuardForgotten", "a deposed leader has leases revoked"),
    ("renewalUnconfirmed", "a deposed leader renews leases"),
    ("olderSnapshotRecorded", "a snapshot is recorded behind a newer one of the leader's"),
    ("databaseWaitsForCheckpoint", "a received database and a checkpoint wait for one another"),
    ("databaseNotWaitedFor", "what comes behind a leader's database is applied to the one that it replaces"),
    ("commitNotRaised", "what the page store holds does not count as committed"),
    ("proposalDoubled", "a proposal goes into the log twice"),
    ("prevValueStale", "an event has the wrong previous value"),
    ("gapForgotten", "a hub that missed changes does not read them again"),
    ("eventsDoubled", "watchers of a hub that missed changes get the last revision twice"),
    ("leaseExpiresAtElection", "a new leader gives leases no time"),
    ("compactedServed", "what a compaction removed is read as if it had never been"),
    ("leaseNotDetached", "deleted keys stay with their leases"),
    ("permissionForgotten", "previous values of deletions are shown to who may write, but not read"),
    ("permissionOfNestedTxnSkipped", "transactions inside transactions are not looked at for permissions"),
    ("authRevisionIgnored", "what was signed before users and roles changed is good"),
    ("watchPermissionForgotten", "everybody may watch"),
    ("rootCheckForgotten", "what is root's is everybody's"),
    ("forwardedKeysUnchecked", "a lease's keys are shown as the leader knows them, to who may read those known here"),
    ("downgradeJudgedAtOnce", "whether a downgrade is possible is not asked of the leader"),
    (
        "countedWhenSent",
        "entries count as durable where they were sent to: clients are answered before a quorum has them",
    ),
    ("readContextReused", "an answer to an older read confirms newer ones"),
    ("progressEarly", "a watcher that reads history is told of progress before its events"),
    ("tombstoneDropped", "a deletion at the revision of a compaction is removed by it"),
    ("cutSyncSkipped", "the head of a new segment is not synced"),
    ("cutNameSyncSkipped", "the name of a new segment is not synced"),
    ("snapSyncSkipped", "a .snap file is not synced"),
    ("snapNameSyncSkipped", "a .snap file's name is not synced"),
    ("pagesSyncSkipped", "pages are not synced before the meta page that leads to them"),
    ("metaSyncSkipped", "a meta page is not synced"),
    ("defragmentNameSyncSkipped", "the name of a defragmented database is not synced"),
    ("imageSyncSkipped", "a leader's database is not synced when it is received"),
    ("newLogSyncSkipped", "the head of a new log is not synced"),
    ("newLogNameSyncSkipped", "the name of a new log's first segment is not synced"),
    ("snapshotRecordSyncSkipped", "the log's record of a snapshot is not synced"),
    ("purgeSyncSkipped", "that the oldest segments are removed is not synced one by one"),
    ("openedLogSyncSkipped", "what a killed process wrote to the log is not synced by the next one"),
    ("tailRewriteSkipped", "what a failed sync left of the log is synced at the next start, but not written again"),
    ("openedLogNamesSyncSkipped", "the names of segments that a killed process left are not synced"),
    ("newPagesSyncSkipped", "a new page store's tree is not synced before the meta pages"),
    ("openedPagesSyncSkipped", "what a killed process wrote to the page store is not synced by the next one"),
    ("pagesTakenFromViews", "pages are used again while a view still reads them"),
    ("fullSegmentSyncSkipped", "a full segment is not synced before the next one begins"),
    ("outboxUnbounded", "events wait for a slow client without a limit"),
    ("silenceCountsAsSame", "a member that tells no hash is taken to hold the same"),
    ("strayMessageTaken", "a member takes a message that is for another"),
    ("readAtRestWithPeers", "an idle leader answers reads by itself, as if it were the only member"),
    ("soleVoterIsAnother", "a removed leader answers reads by itself because a single voter remains"),
    ("openedPagesNameSyncSkipped", "the name of a page store that a killed process left is not synced"),
];

/// Those that only threads in an unlucky order show: for the checker of interleavings, not for the simulator, where one thing
/// happens after another.
pub const INTERLEAVED: &[(&str, &str)] = &[
    ("viewCountedLate", "a view reads which pages it has, and is counted a moment later"),
    ("publishedBeforeDurable", "reads go to a checkpoint's pages before they are written"),
];

thread_local! {
    static ON: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Switches one mutant on in this thread, and all others off.
///
/// # Errors
/// There is none of this name.
pub fn switch_to(name: Option<&str>) -> Result<(), String> {
    let found = name.map(|name| {
        let known = MUTANTS.iter().chain(INTERLEAVED).find(|(known, _)| *known == name);
        known.map(|(known, _)| *known).ok_or(format!("there is no mutant {name}"))
    });
    ON.set(found.transpose()?);
    Ok(())
}

/// Whether the mutant is on.
pub fn is_on(name: &str) -> bool {
    ON.get() == Some(name)
}
