//! Each partition has one owner, while members come and go.

use super::*;

// Only what moves is revoked, and more members than partitions leave some idle.
// SEMANTICS 29, 35: only what moves is revoked, and more members than partitions leave some idle.
#[test]
fn a_member_that_comes_gets_its_share_after_the_others_gave_it_up() {
    let world = World::new();
    world.topic("t", 3);
    let (options, events) = noting(world.member("t"));
    let mut first = options.build().unwrap();
    first.poll_now().unwrap();
    let mut added = take(&events);
    if crate::connect::is_connected() {
        // Each partition is announced when its position has arrived.
        let mut all: Vec<_> = added.iter().flat_map(|it| it.split(' ')).collect();
        all.sort_unstable();
        added = vec![all.join(" ")];
    }
    assert_eq!(added, ["+0 +1 +2"]);
    let mut second = world.member("t").build().unwrap();
    second.poll_now().unwrap();
    assert!(
        second.assignment().is_empty(),
        "the first member works on all of them"
    );
    first.poll_now().unwrap();
    second.poll_now().unwrap();
    assert_eq!(
        (partitions(&first).len(), partitions(&second).len()),
        (2, 1)
    );
    assert_eq!(take(&events).len(), 1);
    let mut others: Vec<_> = (0..3).map(|_| world.member("t").build().unwrap()).collect();
    for _ in 0..3 {
        others
            .iter_mut()
            .chain([&mut first, &mut second])
            .for_each(|member| drop(member.poll_now().unwrap()));
    }
    let mut all: Vec<_> = others
        .iter()
        .chain([&first, &second])
        .flat_map(partitions)
        .collect();
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2]);
    assert_eq!(
        world.broker.describe_group("g").unwrap().state,
        GroupState::Stable
    );
}

// SEMANTICS 39
#[test]
fn whoever_is_dropped_has_left_and_a_static_member_may_return() {
    let world = World::new();
    world.topic("t", 2);
    let mut other = world.member("t").build().unwrap();
    let fixed = || {
        world
            .member("t")
            .group_instance_id("anna")
            .session_timeout(20 * SECOND)
            .build()
            .unwrap()
    };
    let mut anna = fixed();
    for _ in 0..2 {
        other.poll(NOW).unwrap();
        anna.poll(NOW).unwrap();
    }
    let had = partitions(&anna);
    assert_eq!(had.len(), 1);
    for _ in 0..2 {
        drop(anna);
        world.pass(9 * SECOND);
        other.poll(NOW).unwrap();
        assert_eq!(partitions(&other).len(), 1);
        anna = fixed();
        anna.poll(NOW).unwrap();
        assert_eq!(partitions(&anna), had);
    }
    // A second one of this name replaces the first.
    let mut twin = fixed();
    assert_eq!(anna.poll(NOW).unwrap_err().kind(), ErrorKind::Fenced);
    assert!(anna.assignment().is_empty());
    twin.poll(NOW).unwrap();
    assert_eq!(partitions(&twin), had);
    drop((anna, twin));
    for _ in 0..2 {
        world.pass(11 * SECOND);
        other.poll(NOW).unwrap();
    }
    assert_eq!(partitions(&other), [0, 1]);
}

#[test]
fn a_panic_in_the_rebalance_function_does_not_stop_the_group() {
    let world = World::new();
    world.topic("t", 2);
    let mut member = world
        .member("t")
        .on_rebalance(|event| assert!(!matches!(event, Rebalance::Revoked(..)), "on purpose"));
    let mut first = std::mem::replace(&mut member, world.member("t"))
        .build()
        .unwrap();
    first.poll_now().unwrap();
    let mut second = member.build().unwrap();
    second.poll_now().unwrap();
    let panicked = std::thread::spawn(move || first.poll_now());
    assert!(panicked.join().is_err());
    second.poll_now().unwrap();
    assert_eq!(partitions(&second), [0, 1]);
}

#[test]
fn an_assignor_that_has_failed_once_is_asked_again() {
    let world = World::new();
    world.topic("t", 2);
    let fails = Arc::new(AtomicBool::new(true));
    let rule = fails.clone();
    let assignor = Assignor::custom("mine", move |_, partitions| {
        assert!(!rule.load(Ordering::Relaxed), "on purpose");
        vec![0; partitions.len()]
    });
    let mut member = world.member("t").assignor(assignor).build().unwrap();
    assert_eq!(
        member.poll(NOW).unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    fails.store(false, Ordering::Relaxed);
    member.poll(NOW).unwrap();
    assert_eq!(partitions(&member), [0, 1]);
}

#[test]
fn a_static_member_may_return_while_the_assignor_runs() {
    let world = World::new();
    world.topic("t", 2);
    let anna = world
        .member("t")
        .assignor(Assignor::custom("last", |members, partitions| {
            vec![members.len() - 1; partitions.len()]
        }))
        .group_instance_id("anna")
        .session_timeout(10 * SECOND);
    drop(anna.clone().build().unwrap());
    let returning = Mutex::new(Some(anna));
    let assignor = Assignor::custom("last", move |members, partitions| {
        if let Some(anna) = returning.lock().unwrap().take() {
            drop(anna.build().unwrap());
        }
        vec![members.len() - 1; partitions.len()]
    });
    let mut member = world.member("t").assignor(assignor).build().unwrap();
    member.poll(NOW).unwrap();
    assert_eq!(partitions(&member), [0, 1]);
}

#[test]
fn a_member_that_leaves_takes_over_nothing() {
    let world = World::new();
    world.topic("t", 2);
    let (options, events) = noting(world.member("t"));
    let (mut first, mut second) = (world.member("t").build().unwrap(), options.build().unwrap());
    (0..3).for_each(|_| {
        [&mut first, &mut second]
            .into_iter()
            .for_each(|member| drop(member.poll_now().unwrap()))
    });
    assert_eq!(take(&events).len(), 1);
    first.close().unwrap();
    second.close().unwrap();
    let events = take(&events);
    assert!(
        events.len() == 1 && events[0].starts_with('-'),
        "{events:?}"
    );
}

/// Wakers are a user's code.
#[test]
fn a_waker_that_panics_leaves_no_other_member_asleep() {
    struct Panics;
    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            panic!("this waker panics on purpose");
        }
    }
    struct Flag(AtomicBool);
    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let world = World::new();
    world.topic("t", 2);
    let mut members = [(); 2].map(|()| world.member("t").build().unwrap());
    for _ in 0..4 {
        members
            .iter_mut()
            .for_each(|member| assert!(member.poll_now().unwrap().is_empty()));
    }
    let flag = Arc::new(Flag(AtomicBool::new(false)));
    let wakers = [Waker::from(Arc::new(Panics)), Waker::from(flag.clone())];
    for (member, waker) in members.iter_mut().zip(&wakers) {
        assert!(
            member
                .poll_recv(&mut Context::from_waker(waker))
                .is_pending()
        );
    }
    world
        .broker
        .alter_topic("t", |options| options.partitions(4))
        .unwrap();
    connect::settle(|| Ok(flag.0.load(Ordering::Relaxed)), |is_woken| *is_woken).unwrap();
    assert!(
        flag.0.load(Ordering::Relaxed),
        "it does not hear of its new partition"
    );
}

#[test]
fn a_member_that_comes_and_goes_causes_no_work_for_other_groups() {
    let world = World::new();
    world.topic("t", 1);
    let visit = |number| {
        let mut member = world
            .member("t")
            .group(format!("g{number}"))
            .build()
            .unwrap();
        member.poll(NOW).unwrap();
        member.commit();
        drop(member);
        let start = std::time::Instant::now();
        world.broker.maintain();
        start.elapsed()
    };
    let count = support::size(1_200, 4_000, 4_000) as usize;
    let times: Vec<_> = (0..count).map(visit).collect();
    let [first, last] = [&times[..count / 8], &times[count - count / 8..]]
        .map(|times| *times.iter().min().unwrap());
    assert!(
        last < 5 * first,
        "{first:?} with few groups, {last:?} with many"
    );
}

also_connected! {
    a_member_that_comes_gets_its_share_after_the_others_gave_it_up,
    a_panic_in_the_rebalance_function_does_not_stop_the_group,
    a_member_that_leaves_takes_over_nothing,
    a_waker_that_panics_leaves_no_other_member_asleep,
}
