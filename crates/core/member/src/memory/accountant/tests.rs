use super::*;

const MIB: usize = 1 << 20;

/// Connection 0 has been busy, and the others have only completed a handshake.
impl Connection for u32 {
    fn id(&self) -> u32 {
        *self
    }

    fn host(&self) -> u128 {
        0
    }

    fn transferred(&self) -> u64 {
        if *self == 0 { 1 << 20 } else { 3000 }
    }
}

#[test]
fn idle_connections_are_closed_oldest_first() {
    let mut accountant = Accountant::<u32, ()>::default();
    accountant.measure(1 << 20, 0, 0);

    let claim = Claim { purpose: Purpose::State, bytes: 16 << 10 };
    for connection in 0..70 {
        accountant.try_hold(&connection, Claim::default(), claim).unwrap();
    }

    let decisions = accountant.take_decisions();
    assert!(matches!(decisions[..], [Decision::Close(1), Decision::Close(2)]), "{decisions:?}");
}

#[test]
fn change_of_a_claim_visits_no_other_waiter() {
    #[derive(Clone)]
    struct Counted<'a>(u32, &'a std::cell::Cell<usize>);

    impl Connection for Counted<'_> {
        fn id(&self) -> u32 {
            self.1.update(|calls| calls + 1);
            self.0
        }

        fn host(&self) -> u128 {
            u128::from(self.0 % 3)
        }

        fn transferred(&self) -> u64 {
            1
        }
    }

    let calls = std::cell::Cell::new(0);
    let mut accountant = Accountant::default();
    accountant.measure(10 * MIB, 0, 0);
    for id in 0..6000 {
        accountant.enqueue(&Counted(id, &calls), MIB, id);
    }

    let mut running = std::collections::VecDeque::from(accountant.take_decisions());
    let mut started = BTreeSet::new();
    while let Some(Decision::Start(id, connection, claim)) = running.pop_front() {
        started.insert(id);
        accountant.record(&connection, claim, Claim::default());
        running.extend(accountant.take_decisions());
    }

    assert_eq!(started.len(), 6000);
    assert!(calls.get() < 6000 * 50, "{calls:?}");
}

#[test]
fn large_request_starts_although_its_host_keeps_sending_small_ones() {
    const LARGE: u32 = 100;
    let mut accountant = Accountant::<u32, ()>::default();
    accountant.measure(128 * MIB, 0, 0);
    for connection in 0..70 {
        accountant.enqueue(&connection, MIB, ());
    }
    accountant.enqueue(&LARGE, 64 * MIB, ());
    accountant.review();
    accountant.review();

    let mut running = std::collections::VecDeque::from(accountant.take_decisions());
    for _ in 0..500 {
        let Some(Decision::Start((), connection, claim)) = running.pop_front() else { break };
        if connection == LARGE {
            return;
        }

        accountant.record(&connection, claim, Claim::default());
        accountant.enqueue(&connection, MIB, ());
        running.extend(accountant.take_decisions());
    }
    panic!("the large request has not started");
}

#[test]
fn admitted_request_outlasts_a_loss_of_capacity_and_leaves_the_margin_free() {
    let mut accountant = Accountant::<u32, ()>::default();
    accountant.measure(96 * MIB, 8 * MIB, 8 * MIB);
    let work = accountant.try_start(&0, 80 * MIB).unwrap();

    // The allocator has yet to return the first copy of the response.
    let response = Claim { purpose: Purpose::Transit, bytes: 40 * MIB };
    accountant.try_hold(&0, work, response).unwrap();
    accountant.measure(96 * MIB, 110 * MIB, 8 * MIB);

    let put = Claim { purpose: Purpose::State, bytes: MIB };
    accountant.try_hold(&1, Claim::default(), put).unwrap();
    assert!(accountant.try_start(&2, MIB).is_none());
    assert!(accountant.take_decisions().is_empty());

    // The lower capacity applies once the response has been read.
    accountant.record(&0, response, Claim::default());
    accountant.measure(96 * MIB, 110 * MIB, 8 * MIB);
    accountant.try_hold(&1, put, Claim { bytes: 30 * MIB, ..put }).unwrap_err();
}

fn claim(purpose: Purpose, mib: usize) -> Claim {
    Claim { purpose, bytes: mib * MIB }
}

/// Returns an accountant with a capacity of 128 MiB and a margin of 4.
fn idle() -> Accountant<u32, ()> {
    let mut accountant = Accountant::default();
    accountant.measure(128 * MIB, 0, 0);
    accountant
}

#[test]
fn new_streams_borrow_against_running_reads_and_hold_back_further_ones() {
    let mut accountant = idle();
    let reads: Vec<_> = (0..100).map(|id| accountant.try_start(&id, MIB).unwrap()).collect();

    let streams = claim(Purpose::State, 1);
    let mut open = |id: &u32| accountant.try_hold(id, Claim::default(), streams).is_ok();
    assert_eq!((100..200).take_while(|id| open(id)).count(), 128 + 4 + 16 - 100);
    assert_eq!(accountant.try_hold(&200, Claim::default(), claim(Purpose::Transit, 1)), Err(BUSY));

    accountant.enqueue(&200, MIB, ());
    for (id, read) in (0..).zip(reads) {
        accountant.record(&id, read, Claim::default());
        if !accountant.take_decisions().is_empty() {
            return assert!(accountant.used() <= 128 * MIB);
        }
    }
    panic!("the waiting read has not started");
}

#[test]
fn abandoned_requests_stop_their_connection_at_half_of_the_memory() {
    let mut accountant = idle();
    while accountant.admits_call(&1) {
        accountant.record(&1, Claim::default(), claim(Purpose::Abandoned, 1));
    }

    assert_eq!(accountant.used(), 65 * MIB);
    assert!(accountant.has_many_abandoned() && accountant.admits_call(&2));
    assert!(accountant.try_start(&2, 60 * MIB).is_some());
}

#[test]
fn abandoned_requests_of_a_host_that_reconnects_leave_the_reserve() {
    let mut accountant = idle();
    let small = Claim { purpose: Purpose::Abandoned, bytes: SMALL_BYTES };
    for id in 0..10_000 {
        if accountant.admits_call(&id) {
            accountant.record(&id, Claim::default(), small);
        }
    }

    assert_eq!(accountant.used() / MIB, 128);
}

#[test]
fn request_that_an_idle_process_cannot_hold_is_too_large() {
    // The process needs 15 MiB more than was expected of an idle one.
    let mut accountant = idle();
    accountant.measure(128 * MIB, 15 * MIB, 0);

    for mib in [120, 200] {
        let arrived = accountant.try_hold(&1, Claim::default(), claim(Purpose::State, mib));
        assert_eq!(arrived, Err(TOO_LARGE));

        accountant.enqueue(&1, mib * MIB, ());
        accountant.review();
        accountant.review();
        let decisions = accountant.take_decisions();
        assert!(matches!(&decisions[..], [Decision::Refuse((), error)] if *error == TOO_LARGE));
    }

    accountant.record(&2, Claim::default(), claim(Purpose::Work, 60));
    assert_eq!(accountant.try_hold(&1, Claim::default(), claim(Purpose::State, 80)), Err(BUSY));
}

#[test]
fn request_that_fits_once_the_process_has_shrunk_is_not_too_large() {
    let mut accountant = idle();
    accountant.measure(128 * MIB, 80 * MIB, 0);
    assert_eq!(accountant.try_hold(&1, Claim::default(), claim(Purpose::State, 80)), Err(BUSY));

    accountant.enqueue(&1, 80 * MIB, ());
    accountant.review();
    accountant.review();
    accountant.measure(128 * MIB, 0, 0);
    assert!(matches!(&accountant.take_decisions()[..], [Decision::Start(..)]));
}
