//! A member that does not poll in time loses its partitions, and the group still advances.

use super::*;

// SEMANTICS 30, 31, 34
#[test]
fn a_late_member_loses_what_others_want_and_keeps_the_rest() {
    let world = World::new();
    let topic = world.topic("t", 2);
    (0..2).for_each(|partition| append(&topic, partition, 1));
    let (options, events) = noting(world.member("t"));
    let mut late = options.build().unwrap();
    assert_eq!(late.poll(NOW).unwrap().len(), 2);
    assert_eq!(take(&events), ["+0 +1"]);
    world.pass(25 * SECOND);
    late.commit().wait().unwrap();
    assert!(late.poll(NOW).unwrap().is_empty());
    assert_eq!((partitions(&late), take(&events)), (vec![0, 1], vec![]));
    // Now somebody else is there.
    world.pass(12 * SECOND);
    let mut other = world.member("t").build().unwrap();
    assert!(other.poll(NOW).unwrap().is_empty());
    assert_eq!(partitions(&other), [0, 1]);
    let error = late.commit().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced);
    for part in [
        "t-0",
        "12.0s",
        "10.0s",
        "`poll_interval_max`",
        "`poll_records_max`",
    ] {
        assert!(
            error.to_string().contains(part),
            "{part} is not in: {error}"
        );
    }
    late.poll(NOW).unwrap();
    assert_eq!(take(&events), ["lost 0 lost 1"]);
    other.poll(NOW).unwrap();
    late.poll(NOW).unwrap();
    assert_eq!((partitions(&late).len(), partitions(&other).len()), (1, 1));
}

// SEMANTICS 33, 34
#[test]
fn an_automatic_commit_that_came_too_late_is_an_error_of_the_next_poll() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 3);
    let automatic = || {
        world
            .member("t")
            .poll_records_max(1)
            .auto_commit_every(NOW)
            .build()
            .unwrap()
    };
    let mut late = automatic();
    assert_eq!(late.poll(NOW).unwrap().len(), 1);
    assert_eq!(world.committed("t", 0), None, "it is still being worked on");
    // Without another member there is no error, and the group gets further.
    world.pass(15 * SECOND);
    assert_eq!(late.poll(NOW).unwrap().iter().next().unwrap().offset(), 1);
    assert_eq!(world.committed("t", 0), Some(1));
    world.pass(15 * SECOND);
    let mut other = automatic();
    assert_eq!(other.poll(NOW).unwrap().iter().next().unwrap().offset(), 1);
    assert_eq!(late.poll(NOW).unwrap_err().kind(), ErrorKind::Fenced);
    assert!(late.poll(NOW).unwrap().is_empty());
}

#[test]
fn a_static_member_that_was_late_gets_its_partitions_again() {
    let world = World::new();
    world.topic("t", 2);
    let build = || world.member("t").group_instance_id("anna").build().unwrap();
    let mut anna = build();
    anna.poll(NOW).unwrap();
    world.pass(12 * SECOND);
    drop(anna);
    let mut anna = build();
    anna.poll(NOW).unwrap();
    assert_eq!(partitions(&anna), [0, 1]);
}

/// Two members that have begun to work on one of two partitions each, one second after the other.
fn two_members_at_work(world: &World, record_count: usize) -> [Consumer; 2] {
    let topic = world.topic("t", 2);
    (0..2).for_each(|number| {
        drop(
            topic
                .partition(number)
                .unwrap()
                .append(vec![Record::new("job"); record_count])
                .wait(),
        )
    });
    let mut members = [(); 2].map(|()| world.member("t").poll_records_max(1).build().unwrap());
    for member in &mut members {
        assert_eq!(member.poll(NOW).unwrap().len(), 1);
        world.pass(SECOND);
    }
    members
}

#[test]
fn a_group_advances_although_all_its_members_are_late() {
    let world = World::new();
    let mut members = two_members_at_work(&world, 10);
    for _ in 0..5 {
        (0..13).for_each(|_| world.pass(SECOND));
        for member in &mut members {
            member.commit().wait().unwrap();
            assert_eq!(member.poll(NOW).unwrap().len(), 1);
            world.pass(SECOND);
        }
    }
    assert_eq!(
        [world.committed("t", 0), world.committed("t", 1)],
        [Some(5); 2]
    );
}

#[test]
fn a_member_that_was_late_takes_over_from_one_that_never_returns() {
    // It is late again, or polls in time, or has nothing to do.
    for pauses in [&[15][..], &[6, 6], &[]] {
        let world = World::new();
        let [mut slow, stuck] = two_members_at_work(&world, 1);
        world.pass(13 * SECOND);
        slow.poll(NOW).unwrap();
        assert_eq!(slow.assignment().len(), 1);
        for seconds in pauses {
            world.pass(*seconds * SECOND);
            slow.poll(NOW).unwrap();
        }
        if pauses.is_empty() {
            assert!(
                slow.poll_recv(&mut Context::from_waker(Waker::noop()))
                    .is_ready()
            );
        }
        assert_eq!(slow.assignment().len(), 2, "{pauses:?}");
        assert_eq!(stuck.commit().wait().unwrap_err().kind(), ErrorKind::Fenced);
    }
}
