//! Mutants: deliberate bugs that can be enabled to verify that the simulator detects them.
//!
//! Each mutant reproduces a past bug from Go etcd or oxetcd, written as `if mutant!("name") { … }`
//! where the bug would occur. At most one is enabled per thread. Without the cargo feature
//! `mutants`, the macro is `false` and the code is compiled out.

use std::cell::Cell;

/// Whether this build contains the mutants.
pub const AVAILABLE: bool = cfg!(feature = "mutants");

/// The name and description of each mutant, a deliberately injected bug that the simulator must
/// detect.
pub const MUTANTS: &[(&str, &str)] = &[
    ("voteBeforeSync", "a vote is sent before it is durable"),
    ("ackBeforeSync", "entries are acknowledged before they are durable"),
    ("voteTwice", "a member votes for several candidates in one term"),
    ("voteForShorterLog", "a member votes for a candidate with a less up-to-date log"),
    (
        "commitOlderTerms",
        "a leader commits entries of older terms by counting (Raft paper, figure 8)",
    ),
    ("quorumOneShort", "the quorum size is one too small"),
    ("readWithoutQuorum", "a leader confirms reads without a quorum"),
    (
        "readBeforeFirstCommit",
        "a leader confirms reads before it has committed anything in its term",
    ),
    ("requesterConfirmsAllReads", "a delayed ReadIndex request confirms other members' reads"),
    ("nonVoterConfirmsOwnRead", "a learner or a removed member counts for its own read"),
    ("leaderConfirmsOwnReadTwice", "a leader counts both as the leader and as the requester"),
    ("readIgnoresOutgoingVoters", "half of a joint configuration confirms a read"),
    ("oldReadIndexAccepted", "a follower accepts a read index from an earlier term"),
    ("forgottenTermIgnored", "a member that has lost its vote confirms the deposed leader"),
    ("failoverForced", "a disconnected follower forces an election, as a transfer does"),
    ("failoverWithoutPreVote", "a disconnected follower campaigns although pre-votes are off"),
    ("failoverOnAnyDisconnect", "followers forget the leader when they lose another follower"),
    (
        "failoverUnordered",
        "disconnected followers grant each other's pre-votes, and split the vote",
    ),
    ("flushBeforeDurable", "the backend gets entries that are not durable in the local WAL"),
    ("flushChecksIndexOnly", "a flush takes a replaced entry in the WAL for the applied one"),
    ("sideFileBeforeDurable", "a side file describes entries that are not durable in the WAL"),
    ("confChangeBeforeDurable", "a conf change is applied before it is durable in the local WAL"),
    ("evictionBeforeDurable", "the log is compacted up to an entry that is not durable"),
    ("applyAheadUnbounded", "apply runs ahead of the WAL without a bound on memory"),
    ("replicaAppliesAhead", "a replica serves entries that it can lose in a crash"),
    ("applyAcrossSnapshot", "entries are applied before the raft snapshot that precedes them"),
    ("logSyncSkipped", "the WAL is not synced"),
    (
        "syncBeforeSnapshotSkipped",
        "a .snap file is written before the WAL that it depends on is synced",
    ),
    ("fastPathUnconditional", "the read fast path serves linearizable reads on any member"),
    ("stalledWritesNotReleased", "writes that backpressure delayed are never admitted"),
    ("forwardNotRetried", "a request is lost if one attempt to forward it to the leader fails"),
    ("tokensAfterPublish", "a login is published before its token is registered"),
    ("unappliedTokenRejected", "a lagging member rejects a token instead of waiting for it"),
    ("readAtOnce", "a linearizable read skips ReadIndex"),
    ("readsReleasedEarly", "a confirmed read does not wait until its index is applied"),
    ("revokeGuardForgotten", "a deposed leader revokes leases, with no grace after a pause"),
    ("renewalUnconfirmed", "a deposed leader renews leases"),
    (
        "renewalOvertakesRevocation",
        "a keepalive does not wait for the committed revocation of its lease",
    ),
    ("highWaterMarkKept", "online reclaim never shrinks the file"),
    ("truncatedUnderViews", "the file is truncated while an older view or meta page needs its end"),
    ("reserveNotKept", "no space is reserved for deleting and compacting on a full disk"),
    ("nospaceNeverCleared", "NOSPACE stays active after space has been freed"),
    ("alarmOutlivesMember", "the alarm of a removed member stays active"),
    ("minHistoryIgnored", "an early compaction removes recent history"),
    ("pageChecksumIgnored", "a page that does not match its checksum is served"),
    ("checksumSyncSkipped", "page checksums are not synced before their commit"),
    ("staleChecksumsTrusted", "the checksums of a replaced database file are used"),
    ("scrubSkipped", "damage in pages that no request reads is never found"),
    ("digestDuringCompaction", "members at different stages of a compaction are compared"),
    ("anyMismatchStopsMember", "a member of the majority stops because one peer differs"),
    ("divergenceIgnored", "a member that differs from the majority keeps serving"),
    ("quarantineIgnored", "a member that has diverged starts again on the same data"),
    ("resyncForgetsVote", "a repaired member forgets its vote"),
    ("backupOmitsRevocations", "a backup does not record that a lease was revoked"),
    ("backupGapIgnored", "no snapshot is uploaded after changes were lost"),
    ("backupRetentionTooEager", "retention deletes changes that a kept snapshot needs"),
    ("proposalNotFenced", "a delayed copy of a retried proposal is appended in a later term"),
    ("retriedBeforeCompletion", "a proposal is retried although the same batch applied it"),
    ("retriedAfterSnapshot", "a proposal is retried although a database snapshot may contain it"),
    (
        "journalLosesLeases",
        "a restart from the index checkpoint detaches recent keys from their leases",
    ),
    (
        "olderSnapshotRecorded",
        "a local raft snapshot is recorded after a newer one from the leader",
    ),
    ("installWaitsForFlush", "installing a database snapshot deadlocks with a backend flush"),
    (
        "databaseNotWaitedFor",
        "entries that follow a database snapshot are applied to the old database",
    ),
    (
        "commitNotRaised",
        "the commit index is not raised to cover the entries already in the backend",
    ),
    ("proposalDoubled", "a proposal is appended to the raft log twice"),
    ("prevValueStale", "an event has the wrong previous value"),
    ("gapForgotten", "a watch hub does not replay the changes that it missed"),
    ("eventsDoubled", "watchers of a hub that missed changes get the last revision twice"),
    ("leaseExpiresAtElection", "a new leader expires leases without extending their TTLs"),
    (
        "compactedServed",
        "a read at a compacted revision returns incomplete data instead of an error",
    ),
    ("leaseNotDetached", "deleted keys stay attached to their leases"),
    ("permissionForgotten", "a delete returns previous values to a user without read permission"),
    ("permissionOfNestedTxnSkipped", "permissions are not checked in nested transactions"),
    ("authRevisionIgnored", "a token issued at an older auth revision is accepted"),
    ("watchPermissionForgotten", "watches skip the permission check"),
    ("rootCheckForgotten", "any user may perform operations that require the root role"),
    (
        "forwardedKeysUnchecked",
        "lease keys returned by the leader are authorized only against the locally known keys",
    ),
    ("downgradeValidatedEarly", "a downgrade is validated without consulting the leader"),
    (
        "countedWhenSent",
        "entries count as replicated once sent, so writes are acknowledged before a quorum has \
         them",
    ),
    ("readContextReused", "the response to an older ReadIndex request confirms newer reads"),
    ("progressEarly", "an unsynced watcher gets a progress notification before its events"),
    ("tombstoneDropped", "compaction removes a tombstone at the compaction revision"),
    ("cutSyncSkipped", "the header of a new WAL segment is not synced"),
    ("cutNameSyncSkipped", "the directory is not synced after creating a WAL segment"),
    ("snapSyncSkipped", "a .snap file is not synced"),
    ("snapNameSyncSkipped", "the directory is not synced after creating a .snap file"),
    ("pagesSyncSkipped", "data pages are not synced before the meta page that references them"),
    ("metaSyncSkipped", "a meta page is not synced"),
    (
        "defragmentNameSyncSkipped",
        "the directory is not synced after renaming a defragmented database",
    ),
    ("dbSnapshotSyncSkipped", "a received database snapshot is not synced"),
    ("newLogSyncSkipped", "the header of a new WAL is not synced"),
    ("newLogNameSyncSkipped", "the directory is not synced after creating the first WAL segment"),
    ("snapshotRecordSyncSkipped", "the WAL's snapshot record is not synced"),
    ("purgeSyncSkipped", "the directory is not synced after each purged WAL segment"),
    ("openedLogSyncSkipped", "WAL data written before a crash is not synced on restart"),
    (
        "tailRewriteSkipped",
        "the WAL tail left by a failed sync is synced on restart without being rewritten",
    ),
    ("openedLogNamesSyncSkipped", "the WAL directory is not synced on restart after a crash"),
    ("newPagesSyncSkipped", "a new backend's tree is not synced before its meta pages"),
    ("openedPagesSyncSkipped", "backend data written before a crash is not synced on restart"),
    ("pagesTakenFromViews", "pages are reused while a read view still references them"),
    ("fullSegmentSyncSkipped", "a full WAL segment is not synced before the next one is created"),
    ("watchBarrierSkipped", "a new watch receives the event of a write that has already returned"),
    ("watchAccessNotReviewed", "a watcher keeps receiving events after its access is revoked"),
    (
        "listJoinsRunningRead",
        "a list is served from an identical read that started before it arrived",
    ),
    ("sharedReadAuthorizedOnce", "all callers of a shared read get the first caller's permissions"),
    ("dbSnapshotIndexUnchecked", "a raft snapshot stays behind the database that came with it"),
    ("outboxUnbounded", "watch events for a slow client are queued without limit"),
    ("silenceCountsAsSame", "a member that returns no hash is assumed to have matching data"),
    ("bootstrapWithoutAllPeers", "a member that lost its disk bootstraps while its peers are down"),
    ("rejoinKeepsId", "a member that lost its disk rejoins under its old ID"),
    ("joinerPromotedAtOnce", "a joining learner proposes its promotion before it has caught up"),
    ("unstableLearnerPromoted", "autopilot promotes a learner as soon as it has started"),
    ("priorityOverridesOperator", "leader priority undoes an operator's move-leader"),
    ("priorityWithoutBackoff", "a preferred member that keeps failing always gets leadership back"),
    ("replicaUnmarked", "autopilot cannot tell a replica from other learners"),
    ("replicaPromotesItself", "a replica that joined by itself proposes its own promotion"),
    ("replicaRefusesReads", "a replica refuses linearizable reads, as other learners do"),
    ("replicaReadsLocally", "a replica serves linearizable reads without asking the leader"),
    ("replicaDropsWrites", "a replica does not forward proposals"),
    ("replicaKeepsSilentLeader", "a partitioned replica keeps reporting a leader"),
    ("fullTenantIgnored", "autopilot does not compact for a tenant that is full"),
    ("learnerRaisesNospace", "a replica with a smaller quota stops the writes of the cluster"),
    ("transferIsNoProgress", "a member that receives a large entry counts as stalled"),
    ("stalledLeaderStays", "a leader whose quorum is stalled does not step down"),
    ("stalledMemberReady", "a member that cannot write is ready"),
    ("minVotersIgnored", "autopilot removes a dead voter from a cluster of the minimum size"),
    ("auditOmitsLateWrites", "a write that is applied after its request has failed is not audited"),
    ("strayMessageTaken", "a member accepts a message addressed to another member"),
    (
        "fastPathWithPeers",
        "an idle leader serves linearizable reads without a quorum, as if it were the only member",
    ),
    (
        "soleVoterIsAnother",
        "a removed leader serves linearizable reads locally because a single voter remains",
    ),
    (
        "openedPagesNameSyncSkipped",
        "the backend's directory is not synced on restart after a crash",
    ),
    ("lineageIgnored", "members of unrelated histories replicate to and repair each other"),
    ("forkIgnored", "a member follows a leader whose log has forked from its own"),
    ("knownCommitIgnored", "members whose disks were rolled back outvote one that is intact"),
    ("bootstrapBesideData", "an empty member bootstraps although a peer has restored data"),
    ("restoreWithoutFormerPeers", "a member restores a backup while the backup's members are down"),
    ("copyCountsAsWitness", "a copy of a database confirms its source"),
    ("snapshotNotCompared", "a lagging member is overwritten by a leader with a wrong value"),
    (
        "copiedFileCountsAsWitness",
        "a database that an operator has copied helps to outvote a member",
    ),
    ("lostEntriesForgotten", "a member that lost synced WAL records votes as if it had not"),
    ("floorNeverLowered", "a member waits for entries that no member has"),
    ("floorLoweredByQuorum", "a member gives up on entries that an absent voter has"),
    ("floorCleared", "a member that gives up on some entries votes for any log"),
    ("emptyVoterAnswers", "a member gives up on entries that an unmounted volume has"),
    ("emptyVoterVotes", "a member that has lost its data helps to elect a leader"),
    ("anyLeaderFollowed", "a member that has lost its data gives a deposed leader a quorum"),
    ("emptyMemberPublishes", "a member is listed as having run before it has data"),
    ("unappliedChangeIgnored", "one of two voters is trusted although a third may have been added"),
    ("snapshotNotConfirmed", "a lagging member passes off its database snapshot as current"),
    ("rewoundWatchKept", "a watch waits for a revision of the history before a restore"),
    ("leftoverForceObeyed", "a --force-new-cluster that was left in place splits a cluster"),
    ("disputeOutlivesData", "a dispute continues after the peer's backend was replaced"),
    ("staleProvenanceTrusted", "a provenance outlives the data that it describes"),
    ("rivalIgnored", "a member keeps serving although its cluster goes on without it"),
    ("readErrorIsPermanent", "a quarantine continues although the data is intact"),
    ("joinerRemovesMember", "an empty machine removes the member that has its peer URL"),
    ("checkpointVouchesForPages", "the index checkpoint is trusted without page checksums"),
    ("forcedEntriesKeepOldTerm", "--force-new-cluster appends entries with a decreasing term"),
    ("repairDiscardsOldFiles", "a repair deletes the files that it replaces"),
    ("untrustedPeerIsLost", "a recovery leaves out running members with which TLS fails"),
    ("silenceCountsAsAbsence", "a member is removed as dead during the restart that fixes it"),
    ("backupUncoveredTimeAccepted", "a time after the end of a timeline restores its last state"),
    ("backupLinksWithoutProof", "a cluster supersedes a timeline that is not in its past"),
    ("backupOwnUploadLooksForeign", "a leader forks because of an upload during its listing"),
    ("backupStrangerTrusted", "a leader counts on a clone's object that it cannot compare"),
    ("backupLinkCoversLaterUploads", "a link supersedes what was uploaded beyond it"),
    ("backupIdleClusterSilent", "an idle cluster does not say that another has followed it"),
    ("backupDigestIgnored", "an uploader continues a state that has other data than its own"),
    ("backupRestoreUnverified", "a restore does not recompute the digest of its result"),
    ("backupLeftoverFlagObeyed", "a forgotten --restore-to drops the restored cluster's changes"),
    ("backupRetentionDeletesOtherTips", "retention deletes the last state before a restore"),
    ("backupUploadsPlaintext", "a member without recipients uploads to an encrypted backup"),
    ("backupNewestTimelineWins", "a restore uses the newest timeline although it has a rival"),
    ("backupTrustsClock", "a change gets the uploader's time although the store's clock differs"),
    ("backupTimeOrderAssumed", "a restore by time ignores that the times are out of order"),
    ("backupRetentionTrustsClock", "a clock that jumps forward makes the backup expire"),
    ("backupAcceptsPlaintext", "a restore with a decryption key uses unencrypted objects"),
    ("backupKeyChangeIgnored", "no snapshot is uploaded after the keys have changed"),
    ("lockCleanupNotFenced", "the cleanup of a canceled Lock deletes the key of a later call"),
    ("repeatedLockReleasesHolder", "canceling a repeated Lock releases what an earlier one won"),
    ("unlockNotFenced", "a delayed Unlock releases a lock that was acquired again"),
    ("stalledConnectionKept", "a client that reads nothing keeps the memory that others wait for"),
    ("stuckQueueKept", "requests wait forever for the memory that they hold themselves"),
];

/// Deliberately injected bugs that show only under certain thread interleavings, as
/// `(name, description)`. The single-threaded simulator cannot detect them, so the checker that
/// explores thread schedules must.
pub const INTERLEAVED: &[(&str, &str)] = &[
    ("viewCountedLate", "a read view captures its pages before it is registered as a reader"),
    (
        "publishedBeforeDurable",
        "the pages of a backend flush become visible to reads before they are written",
    ),
];

/// Deliberately injected bugs in apply, as `(name, description)`. All members of a cluster would
/// agree on their results, so `etcdutl shadow` must detect them beside Go etcd.
pub const DIFFERENT_FROM_GO: &[(&str, &str)] = &[
    ("ignoredValueCleared", "a put with ignore_value stores an empty value"),
    ("emptyCompareFails", "a Txn without comparisons takes its failure branch"),
    ("rangeDeleteSkipsKey", "a range deletion keeps its last key"),
    ("minimumTtlIgnored", "a lease is granted with less than the minimum TTL"),
    ("deletedRoleStaysGranted", "users keep a role that has been deleted"),
];

thread_local! {
    static ON: Cell<Option<&'static str>> = Cell::new(from_environment());
}

/// Returns the mutant that `OXETCD_MUTANT` names. It is enabled on all threads of the process.
fn from_environment() -> Option<&'static str> {
    let name = std::env::var("OXETCD_MUTANT").ok()?;
    MUTANTS.iter().chain(DIFFERENT_FROM_GO).map(|(known, _)| *known).find(|known| *known == name)
}

/// Enables the named mutant (a deliberately injected bug) on this thread and disables all others.
/// `None` disables all of them.
///
/// # Errors
/// Fails if no mutant has this name.
pub fn switch_to(name: Option<&str>) -> Result<(), String> {
    let Some(name) = name else {
        ON.set(None);
        return Ok(());
    };

    let found = MUTANTS.iter().chain(INTERLEAVED).find(|(known, _)| *known == name);
    let (known, _) = found.ok_or(format!("unknown mutant {name}"))?;
    ON.set(Some(known));
    Ok(())
}

/// Returns whether the named mutant is enabled on this thread.
#[inline(always)]
pub fn is_on(name: &str) -> bool {
    AVAILABLE && ON.get() == Some(name)
}

/// Returns `name`, after checking that it is in one of the lists of mutants.
///
/// # Panics
/// Panics if no mutant has this name. In a `const` block, that is a compile error.
pub const fn checked_name(name: &str) -> &str {
    assert!(
        is_listed(MUTANTS, name)
            || is_listed(INTERLEAVED, name)
            || is_listed(DIFFERENT_FROM_GO, name),
        "unknown mutant; add it to failpoint::mutant::MUTANTS"
    );
    name
}

const fn is_listed(mutants: &[(&str, &str)], name: &str) -> bool {
    let mut index = 0;
    while index < mutants.len() {
        let (listed_name, _description) = mutants[index];
        if crate::const_eq(listed_name, name) {
            return true;
        }
        index += 1;
    }
    false
}
